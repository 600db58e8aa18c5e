"""Tests that the corpus detects every seeded bug in the checkers. `-s` shows which history detected each bug."""

import sys
from functools import cache

import pytest

from tests.client.checking.corpus import Specimen, classic, good, judged
from tests.client.checking.mutants import MUTANTS, Mutant


@cache
def corpus() -> list[Specimen]:
    return [*classic(), *judged(100)]


@pytest.mark.deep
def test_checkers_give_the_expected_verdicts_on_the_corpus() -> None:
    assert [each.name for each in corpus() if not each.has_expected_verdict] == []


@pytest.mark.deep
@pytest.mark.parametrize("specimens", [list(good(80))], ids=["320 histories"])
def test_good_histories_raise_no_alarm(specimens: list[Specimen]) -> None:
    assert [each.name for each in specimens if not each.has_expected_verdict] == []


@pytest.mark.scaled
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: f"{mutant.module.split('.', 2)[2]}: {mutant.name}")
def test_mutant_is_killed(mutant: Mutant) -> None:
    specimens = corpus()  # A corpus that is built while a bug is active would expect that bug.
    with mutant.alive():
        killer = next((each.name for each in specimens if not each.has_expected_verdict), None)
    assert killer is not None
    sys.stdout.write(f"{mutant.name} ({mutant.module}): killed by {killer}\n")


@pytest.mark.deep
def test_mutant_is_removed_afterwards() -> None:
    for mutant in MUTANTS:
        original = mutant.current_code()
        with mutant.alive():
            assert mutant.current_code() != original, mutant.name
        assert mutant.current_code() == original, mutant.name
    test_checkers_give_the_expected_verdicts_on_the_corpus()
