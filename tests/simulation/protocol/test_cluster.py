"""Tests that the protocol keeps its invariants under seeded faults, and that every fault and event occurs."""

from __future__ import annotations

import pytest

from tests.simulation.protocol.driver import Boundary
from tests.simulation.protocol.tier import ProtocolTier
from tests.simulation.report import describe
from tests.simulation.subject import Subject
from tests.simulation.swarm import Size, Summary, Unit, campaign
from tests.tiers import short_and_long

pytestmark = pytest.mark.simulation

SUBJECT = Subject("protocol")
EVENTS = (
    "election", "nack", "catch-up", "no-op fill", "take-over", "snapshot installed",
    "seal adopted", "host removed", "all voters replaced", "1 to 3 voters", "3 to 5 voters", "5 to 3 voters",
)  # fmt: skip


@pytest.fixture(scope="module", params=short_and_long([range(80)], [range(80, 780)]), ids=len)
def summary(request: pytest.FixtureRequest) -> Summary:
    """The result of a campaign. The tiers use different seeds."""
    return campaign(SUBJECT, Size(len(request.param), Unit.SEEDS), first=request.param.start)


def test_no_invariant_is_violated(summary: Summary) -> None:
    assert not summary.failed, "\n".join(describe(outcome, SUBJECT) for outcome in summary.failed[:3])


def test_run_is_reproducible_in_a_process_with_another_string_hash_seed(summary: Summary) -> None:
    assert summary.repeated > 0
    assert summary.unrepeatable == []


@pytest.mark.parametrize("name", [*sorted(ProtocolTier.faults), *(each.value for each in Boundary), *EVENTS])
def test_every_fault_and_event_occurs(summary: Summary, name: str) -> None:
    assert summary.counts[name] > 0
