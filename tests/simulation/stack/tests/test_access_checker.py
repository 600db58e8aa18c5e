"""The checks of the `access` tier detect seeded bugs."""

import pytest

from tests.simulation.faults import Fault
from tests.simulation.mutants.registry import MUTANTS
from tests.simulation.stack.helpers.scripted_plans import scripted
from tests.simulation.stack.workloads import access
from tests.simulation.tiers import TIERS

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

SECONDS = 120.0
"""The time for dozens of revocations. A run ends at the first that exposes the bug."""


@pytest.mark.parametrize(
    ("name", "crash_chance"), [("confirmed before durable", 1.0), ("long poll not rechecked", 0.0)]
)
def test_a_seeded_bug_is_detected(name, crash_chance, monkeypatch):
    monkeypatch.setattr(access, "CRASH_CHANCE", crash_chance)
    tier = TIERS["access"]

    # The operator cuts the power after a revocation only in a plan that has crashes.
    plan = scripted(tier.draw(0), SECONDS, {Fault.CRASH_ALL: [SECONDS - 1]})
    with MUTANTS[name].alive():
        failure = tier.run(plan).failure
    assert failure is not None and failure.invariant in MUTANTS[name].invariants
