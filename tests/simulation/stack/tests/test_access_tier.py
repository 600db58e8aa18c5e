"""Seeds of the `access` tier pass, are repeatable, and reach the paths that the tier is meant to test."""

from __future__ import annotations

import pytest

from tests.simulation.faults import Fault
from tests.simulation.mutants.registry import MUTANTS
from tests.simulation.stack.helpers.reached_paths import assert_reached, passing_run
from tests.simulation.stack.helpers.subprocess_digest import digest_in_subprocess
from tests.simulation.stack.tiers.access import AccessTier
from tests.simulation.stack.workloads.access import EXPIRY, REVOCATIONS

pytestmark = pytest.mark.simulation

TIER = AccessTier()
SEEDS = 0, 7, 8
PATHS = (
    *REVOCATIONS, EXPIRY, "admitted", "event sent", "denied after a revocation", "denied after an expiry",
    "change with unconfirmed nodes", "crash after a revocation", Fault.SPLIT, Fault.MEMBERSHIP,
)  # fmt: skip


def digest(seed: int) -> str:
    return passing_run(TIER, seed).digest


@pytest.mark.deep
def test_seeds_pass_reach_every_path_and_are_the_same_in_another_process() -> None:
    outcomes = [passing_run(TIER, seed) for seed in SEEDS]
    assert_reached(TIER, PATHS, outcomes)
    assert digest_in_subprocess(__name__, SEEDS[0], "4711") == outcomes[0].digest


@pytest.mark.deep
@pytest.mark.parametrize("name", ["confirmed before durable", "long poll not rechecked"])
def test_the_checker_detects_a_seeded_bug(name: str) -> None:
    mutant = MUTANTS[name]
    with mutant.alive():
        failures = (TIER.run(TIER.draw(seed, mutant.faults)).failure for seed in range(20))
        assert next(filter(None, failures)).invariant in mutant.invariants


def test_the_plans_include_every_fault_class() -> None:
    assert frozenset().union(*(TIER.draw(seed).faults for seed in range(200))) == TIER.faults
