"""Compares the checker with the brute-force reference on thousands of small histories, valid and invalid."""

import random
from collections.abc import Sequence

import pytest

from ostraka.checking import Outcome
from ostraka.checking.transactions import Order, Transaction, Write, check_lists, check_registers
from tests.client.checking.transactions.corrupt import spoiled
from tests.client.checking.transactions.executor import Isolation, Shape, executed
from tests.client.checking.transactions.reference import is_serialisable


def _reports_all_revisions(history: Sequence[Transaction]) -> bool:
    """Return whether the revision of every register write that took effect is certain to be reported."""
    return all(
        each.outcome is not Outcome.UNKNOWN or sum(isinstance(step, Write) for step in each.steps) <= 1
        for each in history
    )


@pytest.mark.scaled
@pytest.mark.parametrize("lists", [True, False], ids=["lists", "registers"])
@pytest.mark.parametrize("isolation", Isolation, ids=lambda isolation: isolation.name.lower())
def test_verdict_matches_the_reference(isolation: Isolation, lists: bool) -> None:
    rng = random.Random(f"{isolation} {lists}")
    check = check_lists if lists else check_registers
    verdicts = []
    for _ in range(200):
        history = executed(rng, rng.randint(2, 5), Shape(isolation, lists, keys=2, unknown=0.2, failed=0.1))
        for _ in range(rng.randrange(6)):
            history = spoiled(rng, history)
        rng.shuffle(history)
        for order in Order:
            expected = is_serialisable(history, order)
            result = check(history, order)
            assert not (expected and not result.ok), f"false alarm: {result}"
            assert result.ok is expected or not _reports_all_revisions(history), history
            verdicts.append(result.ok)
    # Both verdicts must be frequent for the comparison to be meaningful.
    assert min(verdicts.count(True), verdicts.count(False)) > 60
