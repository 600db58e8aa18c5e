"""Seeds of the `members` tier pass and are repeatable, and the other tiers change the membership too."""

from __future__ import annotations

import pytest

from tests.simulation.faults import Fault
from tests.simulation.stack.helpers.reached_paths import passing_run
from tests.simulation.stack.helpers.subprocess_digest import digest_in_subprocess
from tests.simulation.stack.tiers.members import MembersTier
from tests.simulation.tiers import TIERS

pytestmark = pytest.mark.simulation

TIER = MembersTier()


def digest(seed: int) -> str:
    """Return the event hash of a run that passes and changes the membership."""
    outcome = passing_run(TIER, seed)
    assert outcome.counts[Fault.MEMBERSHIP]
    return outcome.digest


@pytest.mark.deep
def test_a_run_is_the_same_in_another_process() -> None:
    assert digest_in_subprocess(__name__, 0, "4711") == digest(0)


@pytest.mark.deep
@pytest.mark.parametrize("seed", [19, 2], ids=["transactions", "leases"])
def test_a_workload_is_correct_while_the_membership_changes(seed: int) -> None:
    assert digest(seed)


@pytest.mark.parametrize("tier", ["stack", "shards", "txns", "locks", "leases"])
def test_some_plans_of_the_other_tiers_change_the_membership(tier: str) -> None:
    assert {Fault.MEMBERSHIP in TIERS[tier].draw(seed).faults for seed in range(10)} == {False, True}


def test_some_plans_have_access_control() -> None:
    assert {TIER.draw(seed).has_access_control for seed in range(10)} == {False, True}
