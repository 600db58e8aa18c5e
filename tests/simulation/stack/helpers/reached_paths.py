"""Checks that the workload of a tier reaches the paths that it is meant to test."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from tests.simulation.tier import Outcome, Tier

SPARE_SEEDS = range(100, 106)


def passing_run(tier: Tier[Any], seed: int) -> Outcome:
    """Run a seed, and assert that it breaks no invariant."""
    outcome = tier.run(tier.draw(seed))
    assert outcome.failure is None, f"seed {seed}: {outcome.failure.detail}"
    return outcome


def assert_reached(tier: Tier[Any], paths: Iterable[str], outcomes: Sequence[Outcome]) -> None:
    """Assert that each path was counted in `outcomes`, or else in a passing run of a spare seed.

    Any change to the product's timing changes what a seed does, so a few fixed seeds may miss a path by chance.
    """
    missing = [path for path in paths if not any(outcome.counts[path] for outcome in outcomes)]
    for seed in SPARE_SEEDS:
        if not missing:
            break
        counts = passing_run(tier, seed).counts
        missing = [path for path in missing if not counts[path]]

    assert not missing, f"no seed reached these paths: {missing}"
