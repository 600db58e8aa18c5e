"""The plans that the tiers draw have the faults and the settings that each tier is meant to vary."""

import pytest

from tests.simulation.faults import Fault
from tests.simulation.tiers import TIERS

SEEDS_MAX = 10_000
"""A search ends as soon as it has found everything, which takes about 100 seeds."""


@pytest.mark.deep
@pytest.mark.parametrize("tier", ["access", "contention", "placement", "recipes", "watches"])
def test_the_plans_include_every_fault_class(tier: str) -> None:
    drawn = set[Fault]()
    for seed in range(SEEDS_MAX):
        drawn |= TIERS[tier].draw(seed).faults
        if drawn >= TIERS[tier].faults:
            break
    assert drawn == TIERS[tier].faults


@pytest.mark.parametrize("tier", ["stack", "shards", "txns", "locks", "leases"])
def test_some_plans_change_the_membership(tier: str) -> None:
    assert {Fault.MEMBERSHIP in TIERS[tier].draw(seed).faults for seed in range(50)} == {False, True}


@pytest.mark.parametrize("tier", ["members", "placement"])
def test_some_plans_have_access_control(tier: str) -> None:
    assert {TIERS[tier].draw(seed).has_access_control for seed in range(50)} == {False, True}
