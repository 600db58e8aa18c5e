"""Seeds of the `contention` tier pass, and reach the paths that the tier is meant to test."""

from dataclasses import replace

import pytest

from tests.simulation.stack.helpers.reached_paths import assert_reached, passing_run
from tests.simulation.stack.workloads.contention import JUDGED, KINDS
from tests.simulation.tiers import TIERS

pytestmark = pytest.mark.simulation

TIER = TIERS["contention"]


@pytest.mark.deep
def test_a_rush_on_one_node_passes_and_is_judged() -> None:
    outcome = TIER.run(replace(TIER.draw(0), members=1, duration_s=1.0, lasting=frozenset(), injections=()))
    assert outcome.failure is None, outcome.failure.detail
    assert outcome.counts[JUDGED] >= 20


@pytest.mark.deep
def test_some_seeds_pass_and_reach_every_path() -> None:
    outcomes = [passing_run(TIER, seed) for seed in range(4)]
    paths = (*KINDS, "block: Aborted", "plain write", "holder frozen", "holder killed", "holder killed silently")
    assert_reached(TIER, [f"contention: {path}" for path in paths], outcomes)


def test_the_plans_include_every_fault_class() -> None:
    assert frozenset().union(*(TIER.draw(seed).faults for seed in range(200))) == TIER.faults
