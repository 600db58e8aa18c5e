"""The rows of the event log in the system group: how they are read, and how observations are added to them."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from heapq import merge
from itertools import islice
from math import inf
from operator import attrgetter
from typing import Final

from ostraka.v1.events_pb2 import ClusterEvent
from ostraka_server.gateway.system_store import SystemStore
from ostraka_server.membership.directory import NodeId
from ostraka_server.wire.events_pb2 import EventHead, Observation

HEAD_KEY: Final = b"events/head"

EVENTS_PER_KIND: Final = 250
"""The number of events of each kind that the log keeps. The keys of the rows depend on it, so it must not change."""

WRITE_BYTES: Final = 32 << 10
"""The size after which a write takes no further node's observations."""

IDS_PER_RECOVERY: Final = 10**9
"""A recovery may lose events, so the IDs then continue at the next multiple of this number."""


class NoStore(Exception):
    """The node's replica of the system group has no usable store."""


class EventLog:
    """Reads the events that this node's replica of the system group has applied. Its methods raise NoStore."""

    def __init__(self, store: SystemStore) -> None:
        self._store = store
        self._revision = 0
        self._head = EventHead()

    def head(self) -> tuple[int, EventHead]:
        """Return the revision of the head's row, and the head, which must not be modified."""
        if (row := self._store.get(HEAD_KEY)) is None:
            raise NoStore
        if row.mod_revision != self._revision:
            self._revision = row.mod_revision
            self._head = EventHead.FromString(row.value)
        return self._revision, self._head

    def after(self, last_id: int, limit: int) -> list[ClusterEvent]:
        """Return the first `limit` events whose ID is greater than `last_id`, in the order of their IDs."""

        def of_kind(kind: str, count: int) -> Iterator[ClusterEvent]:
            read = partial(self._read, kind)
            numbers = range(count)[-EVENTS_PER_KIND:]
            return map(read, numbers[bisect_right(numbers, last_id, key=lambda number: read(number).id) :])

        _, head = self.head()
        kinds = [of_kind(*each) for each in head.counts.items()] if last_id < head.last_id else []
        return list(islice(merge(*kinds, key=attrgetter("id")), limit))

    def latest(self, per_kind: int) -> list[ClusterEvent]:
        """Return the last events of each kind, in no particular order."""
        counts = self.head()[1].counts
        return [self._read(kind, number) for kind, count in counts.items() for number in range(count)[-per_kind:]]

    def _read(self, kind: str, number: int) -> ClusterEvent:
        if (row := self._store.get(_key(kind, number))) is None:
            raise NoStore
        return ClusterEvent.FromString(row.value)


def is_current(head: EventHead, node: NodeId, observation: Observation) -> bool:
    """Return whether the log has not processed an observation, and no other node has described the same period."""
    if observation.sequence <= head.sequences.get(node, 0):
        return False
    is_own = not observation.HasField("follows")
    return is_own or head.cluster_observer == node or head.cluster_observations == observation.follows


def append(
    stored: EventHead, batches: Mapping[NodeId, Sequence[Observation]], members: Collection[NodeId], recoveries: int
) -> dict[bytes, bytes]:
    """Return the rows that add the nodes' observations to the log. There are none if all have been processed before."""
    head = EventHead()
    rows = {}
    head.CopyFrom(stored)
    states = {each.subject: each for each in stored.states}
    accepted: list[ClusterEvent] = []
    for node in sorted(batches.keys() & members, key=lambda node: (_watching_since(batches[node]), node)):
        if sum(each.ByteSize() for each in accepted) > WRITE_BYTES:
            break
        for each in batches[node]:
            values = [states[new.subject].value if new.subject in states else "" for new in each.states]
            is_news = not values or values != [new.value for new in each.states]
            if is_news and is_current(head, node, each):
                states.update((new.subject, new) for new in each.states)
                accepted.append(each.event)
                if each.HasField("follows"):
                    head.cluster_observations = head.cluster_observations + 1
                    head.cluster_observer = node
            head.sequences[node] = max(each.sequence, head.sequences.get(node, 0))
    if head == stored:
        return {}
    for event in sorted((each for each in accepted if each.kind), key=attrgetter("time_ms")):
        head.last_id = max(head.last_id, recoveries * IDS_PER_RECOVERY) + 1
        numbered = ClusterEvent()
        numbered.CopyFrom(event)
        numbered.id = head.last_id
        rows[_key(event.kind, head.counts[event.kind])] = numbered.SerializeToString()
        head.counts[event.kind] += 1
    for node in set(head.sequences).difference(members):
        del head.sequences[node]
    del head.states[:]
    head.states.extend(each for each in states.values() if each.value)
    return rows | {HEAD_KEY: head.SerializeToString(deterministic=True)}


def _watching_since(batch: Sequence[Observation]) -> float:
    """Return the time of a node's first observation of the cluster. The earliest witness knows the most."""
    return next((each.event.time_ms for each in batch if each.HasField("follows")), inf)


def _key(kind: str, number: int) -> bytes:
    return f"events/{kind}/{number % EVENTS_PER_KIND}".encode()
