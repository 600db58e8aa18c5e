"""Seeds of the `watches` tier pass, are repeatable, and reach the paths that the tier is meant to test."""

from __future__ import annotations

import pytest

from tests.simulation.faults import Fault
from tests.simulation.stack.helpers.reached_paths import assert_reached, passing_run
from tests.simulation.stack.helpers.subprocess_digest import digest_in_subprocess
from tests.simulation.stack.tiers.watches import WatchesTier

pytestmark = pytest.mark.simulation

TIER = WatchesTier()
SEEDS = 0, 1, 2, 4, 22
PATHS = (
    "changes evicted", "changes replayed", "revision fragment", "watch divided", "watch resumed", "initial event",
    "put event", "delete event", "event with a lease", "cache synced", "consumer caught up", "compact", "transact",
    "snapshot at a watched replica", "changes offered by a feed", "event of the Watch RPC",
    "watch continued without history", Fault.SPLIT, Fault.MEMBERSHIP,
)  # fmt: skip


def digest(seed: int) -> str:
    return passing_run(TIER, seed).digest


@pytest.mark.deep
def test_seeds_pass_reach_every_path_and_are_the_same_in_another_process() -> None:
    outcomes = [passing_run(TIER, seed) for seed in SEEDS]
    assert_reached(TIER, PATHS, outcomes)
    assert digest_in_subprocess(__name__, SEEDS[0], "4711") == outcomes[0].digest


def test_the_plans_include_every_fault_class() -> None:
    assert frozenset().union(*(TIER.draw(seed).faults for seed in range(200))) == TIER.faults
