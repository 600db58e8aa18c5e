"""The rules by which the event log accepts observations, its bounds, and the outbox of a node."""

from types import SimpleNamespace
from typing import Any

import pytest

from ostraka.v1.events_pb2 import ClusterEvent
from ostraka_server.base.values import Row
from ostraka_server.services.events.kinds import Kind
from ostraka_server.services.events.log import EVENTS_PER_KIND, EventLog, append
from ostraka_server.services.events.outbox import Outbox


class Store:
    """The rows of the system group, and the log in them."""

    def __init__(self) -> None:
        self.rows: dict[bytes, Row] = {}
        self.writes = 0
        self.log = EventLog(self)  # type: ignore[arg-type]

    def get(self, key: bytes) -> Row:
        return self.rows.get(key) or Row(key, b"", 0, 0, 0)

    def deliver(self, **outboxes: Outbox) -> None:
        batches = {int(name[1:]): each.batch() for name, each in outboxes.items()}
        if rows := append(self.log.head()[1], batches, {1, 2}, 0):
            self.writes += 1
            self.rows |= {key: Row(key, value, self.writes, self.writes, 1) for key, value in rows.items()}

    @property
    def messages(self) -> list[str]:
        return [each.message for each in self.log.after(0, 10_000)]


def outbox(node: int, saved: str = "") -> Outbox:
    storage: Any = SimpleNamespace(events=lambda: saved)
    return Outbox(node, "0.4.0", storage, storage)


def event(message: str, kind: Kind = Kind.NODE_DOWN, time_ms: int = 1000) -> ClusterEvent:
    return ClusterEvent(kind=kind, message=message, time_ms=time_ms)


def test_a_batch_that_is_delivered_again_writes_nothing() -> None:
    store, sender = Store(), outbox(1)
    sender.add(event("first"), {})
    store.deliver(n1=sender)
    sender.add(event("second", time_ms=5), {})  # The clock was set back.
    for _ in range(3):
        store.deliver(n1=sender)
    assert (store.messages, store.writes) == (["first", "second"], 2)
    sender.acknowledge(store.log.head()[1])
    assert not sender.pending


def test_only_the_earliest_witness_of_a_period_is_recorded() -> None:
    store, late, early = Store(), outbox(1), outbox(2)
    for sender, name, time_ms in (late, "late", 2000), (early, "early", 1000):
        sender.add(event(f"{name} down", time_ms=time_ms), {"down/3": "down"}, follows=0)
        sender.add(event(f"{name} up", Kind.NODE_UP, 3000), {"down/3": ""}, follows=0)
    late.add(event("own", Kind.NODE_STARTED, 4000), {})
    store.deliver(n1=late, n2=early)
    assert store.messages == ["early down", "early up", "own"]


def test_a_state_that_the_log_has_is_not_recorded_again_by_a_new_process() -> None:
    store = Store()
    for time_ms in 1000, 2000:
        sender = outbox(1)
        sender.add(event("full", Kind.PROBLEM_STARTED, time_ms), {"problem/1/disk_full": "present"})
        store.deliver(n1=sender)
    assert store.messages == ["full"]


def test_frequent_events_do_not_displace_rare_ones() -> None:
    store, sender = Store(), outbox(1)
    sender.add(event("rare", Kind.ACCESS_CHANGED), {})
    for number in range(2 * EVENTS_PER_KIND):
        sender.add(event(str(number), Kind.LEADER_CHANGED), {})
        if number % 100 == 99:
            store.deliver(n1=sender)
            sender.acknowledge(store.log.head()[1])
    assert store.messages == ["rare", *map(str, range(EVENTS_PER_KIND, 2 * EVENTS_PER_KIND))]
    assert len(store.rows) == EVENTS_PER_KIND + 2
    assert [each.id for each in store.log.after(400, 2)] == [401, 402]
    assert sorted(each.id for each in store.log.latest(2)) == [1, 500, 501]


def test_the_outbox_is_bounded_for_each_kind() -> None:
    sender = outbox(1)
    sender.add(event("rare", Kind.ACCESS_CHANGED), {})
    for number in range(EVENTS_PER_KIND + 10):
        sender.add(event(str(number)), {})
    sender.add(event("observed again later"), {"down/3": "down"})
    assert [each.event.message for each in sender.pending] == ["rare", *map(str, range(10, EVENTS_PER_KIND + 10))]


@pytest.mark.parametrize("text", ["{", "[1]", '{"pending": 3}', "\ufffd", '{"pending": [{"sequence": -1}]}'])
def test_a_damaged_file_is_ignored(text: str) -> None:
    assert outbox(1, text).pending == []
