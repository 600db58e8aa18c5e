"""Seeds of the `access` tier pass, are repeatable, and reach the paths that the tier is meant to test."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.simulation.faults import Fault
from tests.simulation.mutants.registry import MUTANTS
from tests.simulation.stack.helpers.subprocess_digest import digest_in_subprocess
from tests.simulation.stack.tiers.access import AccessTier
from tests.simulation.stack.workloads.access import EXPIRY, REVOCATIONS
from tests.simulation.tier import Outcome

pytestmark = pytest.mark.simulation

TIER = AccessTier()
SEEDS = 0, 7, 8
PATHS = (
    *REVOCATIONS, EXPIRY, "admitted", "event sent", "denied after a revocation", "denied after an expiry",
    "change with unconfirmed nodes", "crash after a revocation", Fault.SPLIT, Fault.MEMBERSHIP,
)  # fmt: skip


def run(seed: int) -> Outcome:
    """Return the outcome of a run that passes."""
    outcome = TIER.run(TIER.draw(seed))
    assert outcome.failure is None, outcome.failure.detail
    return outcome


def digest(seed: int) -> str:
    return run(seed).digest


@pytest.mark.deep
def test_seeds_pass_reach_every_path_and_are_the_same_in_another_process() -> None:
    outcomes = [run(seed) for seed in SEEDS]
    counts = sum((outcome.counts for outcome in outcomes), Counter[str]())
    assert [path for path in PATHS if not counts[path]] == []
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
