"""The scripted runs violate no invariant, and the same runs expose their seeded bugs."""

import pytest

from tests.simulation.mutants.hunt import hunt
from tests.simulation.mutants.registry import MUTANTS
from tests.simulation.stack.scenarios.ordered_watches import follow_busy_shards
from tests.tiers import quick_and_deep

pytestmark = pytest.mark.simulation

BUGS = [name for name, mutant in MUTANTS.items() if mutant.script not in (None, follow_busy_shards)]
SLOW_BUGS = [
    pytest.param(name, marks=[pytest.mark.deep, pytest.mark.release])
    for name, mutant in MUTANTS.items()
    if mutant.script is follow_busy_shards
]
SEEDS = range(6)
"""A script that provokes a race loses it with a few seeds."""


@pytest.mark.scaled
@pytest.mark.parametrize("name", [*quick_and_deep(BUGS[:2], BUGS[2:]), *SLOW_BUGS])
def test_a_scripted_run_passes_without_its_seeded_bug_and_fails_with_it(name: str) -> None:
    kill = hunt(name, SEEDS)
    assert kill.invariant in MUTANTS[name].invariants
    MUTANTS[name].script(kill.seed)
