"""Tests that the protocol keeps its invariants under seeded faults, and that every fault and event occurs."""

from __future__ import annotations

import pytest

from tests.simulation.protocol.driver import Boundary
from tests.simulation.protocol.tier import ProtocolTier
from tests.simulation.report import describe
from tests.simulation.subject import Subject
from tests.simulation.swarm import Size, Summary, Unit, campaign

pytestmark = pytest.mark.simulation

SUBJECT = Subject("protocol")
FIRST_SEEDS = 80
EVENTS = (
    "election", "nack", "catch-up", "no-op fill", "take-over", "snapshot installed",
    "seal adopted", "host removed", "all voters replaced", "1 to 3 voters", "3 to 5 voters", "5 to 3 voters",
)  # fmt: skip


@pytest.fixture(scope="module")
def summary() -> Summary:
    """The result of a campaign that is long enough to reach every fault."""
    return campaign(SUBJECT, Size(200, Unit.SEEDS), first=FIRST_SEEDS)


@pytest.mark.scaled
@pytest.mark.parametrize("seed", range(FIRST_SEEDS))
def test_a_seed_violates_no_invariant(seed: int) -> None:
    tier = ProtocolTier()
    outcome = tier.run(tier.draw(seed))
    assert outcome.failure is None, describe(outcome, SUBJECT)


@pytest.mark.deep
def test_no_invariant_is_violated(summary: Summary) -> None:
    assert not summary.failed, "\n".join(describe(outcome, SUBJECT) for outcome in summary.failed[:3])


@pytest.mark.deep
def test_run_is_reproducible_in_a_process_with_another_string_hash_seed(summary: Summary) -> None:
    assert summary.repeated > 0
    assert summary.unrepeatable == []


@pytest.mark.deep
@pytest.mark.parametrize("name", [*sorted(ProtocolTier.faults), *(each.value for each in Boundary), *EVENTS])
def test_every_fault_and_event_occurs(summary: Summary, name: str) -> None:
    assert summary.counts[name] > 0
