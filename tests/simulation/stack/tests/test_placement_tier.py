"""A seed of the `placement` tier passes, deletes replicas and is repeatable, and the plans use every fault class."""

from __future__ import annotations

import pytest

from tests.simulation.faults import Fault
from tests.simulation.stack.helpers.reached_paths import passing_run
from tests.simulation.stack.helpers.subprocess_digest import digest_in_subprocess
from tests.simulation.stack.tiers.placement import PlacementTier

pytestmark = pytest.mark.simulation

TIER = PlacementTier()


def digest(seed: int) -> str:
    """Return the event hash of a run that passes, and in which replicas move."""
    outcome = passing_run(TIER, seed)
    assert outcome.counts[Fault.MOVE]
    assert outcome.counts["replica deleted"]
    return outcome.digest


@pytest.mark.deep
def test_a_run_is_the_same_in_another_process() -> None:
    assert digest_in_subprocess(__name__, 3, "4711") == digest(3)


def test_the_plans_use_every_fault_class() -> None:
    assert frozenset().union(*(TIER.draw(seed).faults for seed in range(200))) == TIER.faults


def test_some_plans_have_access_control() -> None:
    assert {TIER.draw(seed).has_access_control for seed in range(10)} == {False, True}
