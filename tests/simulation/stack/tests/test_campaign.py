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
PARTS = range(12), range(14, 22), range(28, 33), range(108, 119)
"""These seeds together reach every fault and event. `make soak` runs thousands of seeds."""
EVENTS = (
    "snapshot installed", "data directory rejected", "ended by its disk", "connection lost by silence", "stall",
    "call ok", "call failed", "call unknown", "history searched",
    "healed with one node down", "healed with one node slow",
    "read by strength", "compacted", "refused as compacted", "upgrade finished", "upgrade refused",
    *store_upkeep.EVENTS,
)  # fmt: skip


@cache
def summary(seeds: range) -> Summary:
    """Run one part of the campaign. Parts keep each test far below the time limit, even on a slow machine."""
    return campaign(SUBJECT, Size(len(seeds), Unit.SEEDS), first=seeds.start, processes=1)


@pytest.mark.parametrize("seeds", PARTS, ids=str)
def test_no_invariant_breaks_and_a_run_is_the_same_with_another_string_hash(seeds: range) -> None:
    part = summary(seeds)
    assert not part.failed, "\n".join(describe(outcome, SUBJECT) for outcome in part.failed[:3])
    assert part.repeated > 0
    assert part.unrepeatable == []


@pytest.mark.parametrize("name", [*sorted(StackTier.faults), *EVENTS])
def test_every_fault_and_event_occurs(name: str) -> None:
    assert any(summary(seeds).counts[name] for seeds in PARTS)
