"""The rows of the event log in the system group: how they are read, and how observations are added to them.

The events of each kind are numbered from 0, and stored in a ring of `EVENTS_PER_KIND` rows. The *head* row has their
counts, and the last recorded state of each subject.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from heapq import merge
from itertools import islice
from math import inf
from operator import attrgetter
from typing import Final

from ostraka.v1.events_pb2 import ClusterEvent
from ostraka_server.routing.gateway.system_store import SystemStore
from ostraka_server.rules.membership.directory import NodeId
from ostraka_server.wire.events_pb2 import EventHead, Observation, SubjectState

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
        row = self._store.get(HEAD_KEY)
        if row is None:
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
            first = bisect_right(numbers, last_id, key=lambda number: read(number).id)
            return map(read, numbers[first:])

        _, head = self.head()
        if last_id >= head.last_id:
            return []
        kinds = [of_kind(kind, count) for kind, count in head.counts.items()]
        return list(islice(merge(*kinds, key=attrgetter("id")), limit))

    def latest(self, per_kind: int) -> list[ClusterEvent]:
        """Return the last `per_kind` events of each kind, in no particular order. `per_kind` must be at least 1."""
        _, head = self.head()
        return [self._read(kind, number) for kind, count in head.counts.items() for number in range(count)[-per_kind:]]

    def _read(self, kind: str, number: int) -> ClusterEvent:
        row = self._store.get(_key(kind, number))
        if row is None:
            raise NoStore
        return ClusterEvent.FromString(row.value)


def is_acceptable(head: EventHead, node: NodeId, observation: Observation) -> bool:
    """Return whether the log has not processed an observation, and no other node has described the same period."""
    if observation.sequence <= head.sequences.get(node, 0):
        return False
    if not _is_about_cluster(observation):  # No other node can have observed the same.
        return True

    # The observation is valid if its node is still the observer, or if the log has accepted none since it was made.
    return head.cluster_observer == node or head.cluster_observations == observation.follows


def append(
    stored: EventHead, batches: Mapping[NodeId, Sequence[Observation]], members: Collection[NodeId], recoveries: int
) -> dict[bytes, bytes]:
    """Return the rows that add the nodes' observations to the log. There are none if all have been processed before."""
    head = EventHead()
    head.CopyFrom(stored)
    states = {state.subject: state for state in stored.states}

    accepted = _accept(head, states, batches, members)
    if head == stored:  # `_accept` raises a sequence number in `head` for each new observation, even a rejected one.
        return {}
    rows = _assign_ids(head, accepted, recoveries)

    # The head forgets the nodes that were removed, and the subjects whose value has become empty.
    for node in set(head.sequences).difference(members):
        del head.sequences[node]
    del head.states[:]
    head.states.extend(state for state in states.values() if state.value)
    return rows | {HEAD_KEY: head.SerializeToString(deterministic=True)}


def _accept(
    head: EventHead,
    states: dict[str, SubjectState],
    batches: Mapping[NodeId, Sequence[Observation]],
    members: Collection[NodeId],
) -> list[ClusterEvent]:
    """Record the members' new observations in `head` and `states`, and return their events."""
    # Only one node's observations of the same period are accepted, so the node that has watched longest goes first.
    accepted: list[ClusterEvent] = []
    for node in sorted(batches.keys() & members, key=lambda node: (_watching_since(batches[node]), node)):
        if sum(event.ByteSize() for event in accepted) > WRITE_BYTES:
            break
        for observation in batches[node]:
            if _is_new(observation, states) and is_acceptable(head, node, observation):
                states.update((state.subject, state) for state in observation.states)
                accepted.append(observation.event)
                if _is_about_cluster(observation):
                    head.cluster_observations += 1
                    head.cluster_observer = node
            head.sequences[node] = max(observation.sequence, head.sequences.get(node, 0))
    return accepted


def _assign_ids(head: EventHead, events: Sequence[ClusterEvent], recoveries: int) -> dict[bytes, bytes]:
    """Assign IDs to events in the order of their times, count them in `head`, and return their rows."""
    rows = {}
    shown = [event for event in events if event.kind]  # An observation without a kind only stores states.
    for event in sorted(shown, key=attrgetter("time_ms")):
        head.last_id = max(head.last_id, recoveries * IDS_PER_RECOVERY) + 1
        with_id = ClusterEvent()
        with_id.CopyFrom(event)
        with_id.id = head.last_id
        number = head.counts[event.kind]
        rows[_key(event.kind, number)] = with_id.SerializeToString()
        head.counts[event.kind] = number + 1
    return rows


def _is_about_cluster(observation: Observation) -> bool:
    """Return whether an observation describes the cluster, which other nodes may observe too."""
    return observation.HasField("follows")


def _is_new(observation: Observation, states: Mapping[str, SubjectState]) -> bool:
    """Return whether an observation changes a state. One without states is always new."""
    recorded = [states[new.subject].value if new.subject in states else "" for new in observation.states]
    return not recorded or recorded != [new.value for new in observation.states]


def _watching_since(batch: Sequence[Observation]) -> float:
    """Return the time of a node's first observation of the cluster. The earliest observer knows the most."""
    return next((observation.event.time_ms for observation in batch if _is_about_cluster(observation)), inf)


def _key(kind: str, number: int) -> bytes:
    return f"events/{kind}/{number % EVENTS_PER_KIND}".encode()
