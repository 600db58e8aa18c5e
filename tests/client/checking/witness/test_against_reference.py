"""Compares the checker with the brute-force reference on thousands of small runs, and runs it on larger good ones."""

import random

import pytest

from tests.client.checking.witness.reference import is_explained
from tests.client.checking.witness.stores import Run, served, spoiled
from tests.rigs.witness import Keyspace, check_witness


def explained(run: Run) -> bool:
    return check_witness(Keyspace(), run.seen, run.decided) is None


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(8))
def test_verdict_matches_the_reference(seed: int) -> None:
    rng = random.Random(seed)
    verdicts = []
    for _ in range(500):
        run = served(rng, rng.randrange(2, 9))
        for _ in range(rng.randrange(3)):
            run = spoiled(rng, run)
        expected = is_explained(run)
        assert explained(run) is expected, run
        verdicts.append(expected)
    # Both verdicts must be frequent for the comparison to be meaningful.
    assert min(verdicts.count(True), verdicts.count(False)) > 100


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(40))
def test_a_good_run_passes(seed: int) -> None:
    rng = random.Random(seed)
    run = served(rng, 200, overlap=1 + seed)
    violation = check_witness(Keyspace(), run.seen, run.decided)
    assert violation is None, str(violation)
