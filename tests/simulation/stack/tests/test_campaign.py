"""A short campaign of complete clusters breaks no invariant, and is repeatable. `make soak` runs thousands of seeds."""

import pytest

from tests.simulation.report import describe
from tests.simulation.subject import Subject
from tests.simulation.swarm import Size, Unit, campaign

pytestmark = [pytest.mark.simulation, pytest.mark.deep, pytest.mark.ci]

SUBJECT = Subject("stack")
SEEDS = 8
"""The first eight seeds include every kind of plan that `StackTier.draw` selects by number."""


def test_no_invariant_breaks_and_a_run_is_the_same_with_another_string_hash() -> None:
    summary = campaign(SUBJECT, Size(SEEDS, Unit.SEEDS), processes=1)
    assert not summary.failed, "\n".join(describe(outcome, SUBJECT) for outcome in summary.failed[:3])
    assert summary.repeated > 0
    assert summary.unrepeatable == []
