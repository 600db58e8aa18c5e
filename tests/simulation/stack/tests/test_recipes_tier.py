"""A seed of the `recipes` tier passes, and reaches the paths that the tier is meant to test."""

import pytest

from tests.simulation.stack.helpers.reached_paths import assert_reached, passing_run
from tests.simulation.tiers import TIERS

pytestmark = pytest.mark.simulation

TIER = TIERS["recipes"]
SEED = 7
PATHS = (
    "semaphore released", "read lock released", "write lock released", "permit not free", "barrier passed",
    "barrier timed out", "recipe split", "compact", "recipe WaitCancelled", "registration updated",
)  # fmt: skip


@pytest.mark.deep
def test_a_seed_passes_and_reaches_every_path() -> None:
    assert_reached(TIER, PATHS, [passing_run(TIER, SEED)])


def test_the_plans_include_every_fault_class() -> None:
    assert frozenset().union(*(TIER.draw(seed).faults for seed in range(200))) == TIER.faults
