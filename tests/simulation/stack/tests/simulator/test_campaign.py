"""A campaign of complete clusters breaks no invariant, is repeatable, and covers every kind of fault and event."""

from __future__ import annotations

from functools import cache

import pytest

from tests.simulation.report import describe
from tests.simulation.stack.simulator import store_upkeep
from tests.simulation.stack.tiers.stack import StackTier
from tests.simulation.subject import Subject
from tests.simulation.swarm import Size, Summary, Unit, campaign

pytestmark = [pytest.mark.simulation, pytest.mark.deep, pytest.mark.first]

SUBJECT = Subject("stack")
PART_SEEDS = 12
FIRST_SEEDS = 0, 12, 24, 36, 108  # No seed below 100 has a stray write.
EVENTS = (
    "snapshot installed", "data directory rejected", "ended by its disk", "connection lost by silence", "stall",
    "call ok", "call failed", "call unknown", "history searched",
    "healed with one node down", "healed with one node slow",
    "read by strength", "compacted", "refused as compacted", "upgrade finished", "upgrade refused",
    *store_upkeep.EVENTS,
)  # fmt: skip


@cache
def summary(first: int) -> Summary:
    """Run one part of the campaign. Parts keep each test far below the time limit, even on a slow machine."""
    return campaign(SUBJECT, Size(PART_SEEDS, Unit.SEEDS), first=first, processes=1)


@pytest.mark.parametrize("first", FIRST_SEEDS)
def test_no_invariant_breaks_and_a_run_is_the_same_with_another_string_hash(first: int) -> None:
    part = summary(first)
    assert not part.failed, "\n".join(describe(outcome, SUBJECT) for outcome in part.failed[:3])
    assert part.repeated > 0
    assert part.unrepeatable == []


@pytest.mark.parametrize("name", [*sorted(StackTier.faults), *EVENTS])
def test_every_fault_and_event_occurs(name: str) -> None:
    assert any(summary(first).counts[name] for first in FIRST_SEEDS)
