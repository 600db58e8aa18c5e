"""The checker of watches accepts a correct record, and rejects each kind of wrong one under the right rule."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from ostraka._protocol.position import Position
from ostraka._protocol.values import Event
from ostraka.errors import Compacted, FutureRevision, NoLeader
from ostraka.v1 import common_pb2
from tests.simulation.stack.checkers.decided_changes import Change, Compaction, ShardHistory, row_after
from tests.simulation.stack.checkers.lineages import Keys
from tests.simulation.stack.checkers.watches import Delivery, Disconnection, Look, WatchChecker, Watched, Write
from tests.simulation.violation import Violation

KEYS = Keys(b"a")
A2, Z2 = Event("put", b"a", b"a2", 2, 2, 1, lease=7), Event("put", b"z", b"z2", 2, 2, 1)
A3 = Event("put", b"a", b"a3", 3, 2, 2, prev=row_after(A2))
Z3 = Event("delete", b"z", b"", 3, prev=row_after(Z2))
SPLIT, UPGRADED, COMPACTED, LATE = 20, 25, 60, 100
SHARDS = (
    ShardHistory(Keys(b"", b"m"), 0, [Change(A2, 10), Change(A3, 40)], [Compaction(3, 2, COMPACTED)], UPGRADED),
    ShardHistory(Keys(b"m"), SPLIT, [Change(Z2, 10), Change(Z3, 50)], [], UPGRADED),
)
"""One transaction puts both keys, and the shard is then split. A later one is acknowledged before it is resolved."""
CHECKER = WatchChecker(SHARDS, [Write(began=30, acknowledged=35, values=[b"a3"], deleted=Keys(b"z"), removed=[b"z2"])])


def at(low: int, high: int) -> Position:
    """Return the position with these revisions for the two shards."""
    parts = [common_pb2.Position.Part(start=b"a", revision=low), common_pb2.Position.Part(start=b"m", revision=high)]
    return Position(common_pb2.Position(parts=parts))


def watched(*steps: tuple[Sequence[Event], Position | None], when: int = LATE, whole: bool = False, **fields: Any):
    """Return the record of a watch of both keys, by default from the beginning and with previous values."""
    deliveries = [Delivery(when, events, position, whole) for events, position in steps]
    return replace(Watched(KEYS, at(1, 1), prev_kv=True, began=1, started=2, deliveries=deliveries), **fields)


def initial(event: Event) -> Event:
    return event._replace(prev=None, initial=True)


def more(event: Event) -> Event:
    return event._replace(more=True)


ORDERED = {"ordered": True, "after": at(2, 2)}
ALL = ([A2], at(2, 1)), ([Z2], at(2, 2)), ([Z3], at(2, 3)), ([A3], at(3, 3))
GONE = {"error": Compacted("gone"), "ended": LATE}

CORRECT = {
    "all events": watched(*ALL),
    "a prefix": watched(*ALL[:2]),
    "one shard ahead": watched(([A2], at(2, 1)), ([A3], at(3, 1))),
    "a whole revision before the split": watched(([A2, Z2], at(2, 2)), when=SPLIT - 1, whole=True),
    "a filter": watched(([Z3], at(3, 3)), only="delete"),
    "no previous values": watched(([A3._replace(prev=None)], at(3, 2)), after=at(2, 2), prev_kv=False),
    "an end position": watched(*ALL[:2], until=at(2, 2), ended=LATE),
    "from now": watched(([], at(2, 2)), after=None, began=25, started=26),
    "an initial state": watched(([initial(A2)], None), ([initial(Z2)], at(2, 2)), after=at(2, 2), initial=True),
    "a change after an empty initial state": watched(([], None), ALL[0], after=None, initial=True),
    "a transaction of two shards": watched(([more(A3)], at(2, 2)), ([Z3], at(3, 3)), **ORDERED),
    "a divided transaction from before the upgrade": watched(*ALL[:2], ordered=True),
    "compacted": watched(([], at(1, 1)), **GONE),
    "a compacted initial state": watched(([], None), after=at(2, 2), initial=True, **GONE),
    "not started in an outage": watched(started=0, error=NoLeader("none"), ended=LATE),
}

WRONG = {
    "a gap": ("W1", watched(([A3], at(1, 1)))),
    "a duplicate": ("W1", watched(ALL[0], ALL[0])),
    "an event before the start": ("W1", watched(ALL[0], after=at(2, 2))),
    "an event after the end": ("W1", watched(*ALL, until=at(2, 2))),
    "another key": ("W1", watched(ALL[1], keys=Keys(b"a", b"b"))),
    "an ignored filter": ("W1", watched(ALL[0], only="delete")),
    "a wrong value": ("W1", watched(([A2._replace(value=b"other")], at(2, 1)))),
    "a missing lease": ("W1", watched(([A2._replace(lease=0)], at(2, 1)))),
    "a missing previous value": ("W1", watched(ALL[0], ([A3._replace(prev=None)], at(3, 1)))),
    "an unwanted previous value": ("W1", watched(ALL[0], ALL[3], prev_kv=False)),
    "keys out of order": ("W1", watched(([Z2, A2], at(2, 2)), when=SPLIT - 1)),
    "half a revision": ("W2", watched(ALL[0], when=SPLIT - 1, whole=True)),
    "two revisions as one": ("W2", watched(([A2, A3], at(3, 1)), whole=True)),
    "a position ahead": ("W3", watched(([A2], at(2, 2)))),
    "progress past an event": ("W3", watched(([], at(1, 2)))),
    "a position that decreases": ("W3", watched(ALL[0], ([], at(1, 1)))),
    "a position behind a whole revision": ("W3", watched(([A2], at(1, 1)), whole=True)),
    "a gap in an ordered watch": ("W1", watched(([A3], at(1, 1)), ordered=True)),
    "a poll that ends inside a transaction": ("W2", watched(([more(A3)], at(2, 2)), whole=True, **ORDERED)),
    "a position inside a transaction": ("W3", watched(([more(A3)], at(3, 2)), **ORDERED)),
    "a position behind a transaction": ("W3", watched(([more(A3), Z3], at(3, 2)), **ORDERED)),
    "a divided transaction": ("W9", watched(([A3], at(3, 2)), ([Z3], at(3, 3)), **ORDERED)),
    "a start before an acknowledged write": ("W4", watched(([], at(2, 3)), after=None, began=36, started=55)),
    "a start after a later write": ("W4", watched(([], at(3, 2)), after=None, began=25, started=26)),
    "an incomplete initial state": ("W5", watched(([initial(A2)], at(2, 2)), after=at(2, 2), initial=True)),
    "an unwanted initial state": ("W5", watched(([initial(A2)], at(2, 2)), after=at(2, 2))),
    "an early end": ("W6", watched(ALL[0], until=at(2, 2), ended=LATE)),
    "an end without an end position": ("W6", watched(*ALL, ended=LATE)),
    "compacted at the compaction revision": ("W6", watched(ALL[0], **GONE)),
    "compacted before the compaction": ("W6", watched(error=Compacted("gone"), ended=COMPACTED - 1)),
    "compacted in another shard": ("W6", watched(keys=Keys(b"z"), **GONE)),
    "only other keys were compacted": ("W6", watched(([], at(1, 1)), keys=Keys(b"b"), **GONE)),
    "only filtered events were compacted": ("W6", watched(([], at(1, 1)), only="delete", **GONE)),
    "a future revision": ("W6", watched(started=0, error=FutureRevision("later"), ended=LATE)),
    "ended by an outage": ("W6", watched(ALL[0], error=NoLeader("none"), ended=LATE)),
}


@pytest.mark.parametrize("name", CORRECT)
def test_a_correct_watch_passes_but_not_with_an_invented_event(name: str) -> None:
    record = CORRECT[name]
    CHECKER.check_watch(record)
    invented = Delivery(LATE, [A2._replace(revision=9)], record.position)
    with pytest.raises(Violation):
        CHECKER.check_watch(replace(record, started=2, deliveries=[*record.deliveries, invented]))


@pytest.mark.parametrize("name", WRONG)
def test_a_wrong_watch_breaks_its_rule(name: str) -> None:
    rule, record = WRONG[name]
    with pytest.raises(Violation, match=f"{rule}: "):
        CHECKER.check_watch(record)


def test_only_its_own_disconnection_excuses_the_end_of_an_idle_watch() -> None:
    _, record = WRONG["only other keys were compacted"]
    own = Disconnection(b"b", 1, LATE - 1)
    WatchChecker(SHARDS, [], [own]).check_watch(record)

    others = [own._replace(key=b"a"), own._replace(after=0), own._replace(at=LATE + 1)]
    with pytest.raises(Violation, match="W6: "):
        WatchChecker(SHARDS, [], others).check_watch(record)


def test_a_cache_must_hold_the_state_at_its_position() -> None:
    CHECKER.check_cache(Look(KEYS, [row_after(A3), row_after(Z2)], at(3, 2)))
    with pytest.raises(Violation, match="W5: "):
        CHECKER.check_cache(Look(KEYS, [row_after(A3), row_after(Z2)], at(3, 3)))


@pytest.mark.parametrize(("events", "position"), [([A2], at(2, 3)), ([A3, Z2], at(3, 2))], ids=["put", "delete"])
def test_a_synced_cache_must_have_an_acknowledged_write(events: list[Event], position: Position) -> None:
    look = Look(KEYS, list(map(row_after, events)), position)
    CHECKER.check_cache(look._replace(synced=34))
    with pytest.raises(Violation, match="W7: "):
        CHECKER.check_cache(look._replace(synced=36))


def test_a_previous_value_must_have_its_lease() -> None:
    CHECKER.check_previous_lease(b"a2", 7)
    with pytest.raises(Violation, match="W1: "):
        CHECKER.check_previous_lease(b"a2", 0)


def test_a_watch_is_behind_only_by_the_events_that_it_selects() -> None:
    assert CHECKER.behind(watched(), at(3, 2)) == Z3
    assert CHECKER.behind(watched(only="put"), at(3, 2)) is None
