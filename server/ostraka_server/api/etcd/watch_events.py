"""Translates native events into those of etcd's watch responses."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from operator import itemgetter
from typing import Final, Protocol

from ostraka.v1.watch_pb2 import ChangesResponse, Event
from ostraka_server.api.etcd.keyspace import Keyspace
from ostraka_server.api.etcd.large.sorter import PART_BYTES, Ranked
from ostraka_server.wire import etcd_pb2 as etcd

FRAGMENT_BYTES_MAX: Final = 1536 << 10
"""The size at which the events of a watch that allows fragments are divided."""


class Recipient(Protocol):
    """The fields of a watch that select and divide its events."""

    options: etcd.WatchCreateRequest
    start: int
    """The first revision whose events the client wants."""


class EventTranslator:
    """Filters, orders and converts events. The resulting responses have no header or watch id yet."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace

    def translate(self, watch: Recipient, page: ChangesResponse) -> list[etcd.WatchResponse]:
        """Return the responses for a page of whole revisions. There are several only if the watch allows fragments."""
        if not page.events:
            return []
        events: Sequence[Event] = page.events
        if page.write_indexes:  # Pages are in key order, but etcd's events are in the order of the writes.
            events = [event for _, event in sorted(ranked_events(page), key=itemgetter(0))]

        last = etcd.WatchResponse()
        responses = [last]
        size = 0
        may_divide = watch.options.fragment
        for event in events:
            added = self._add_event(last, watch, event)
            if added and may_divide:
                size += added.ByteSize()
                if size > FRAGMENT_BYTES_MAX and len(last.events) > 1:
                    # The event does not fit, so it moves to a new fragment.
                    responses.append(etcd.WatchResponse(events=[added]))
                    del last.events[-1]
                    last = responses[-1]
                    size = last.events[0].ByteSize()
        return responses if last.events else []

    def encode(self, watch: Recipient, events: Iterable[tuple[int, Event]]) -> list[Ranked]:
        """Encode each ranked event that the watch wants as a response of its own, for a `Sorter`."""
        encoded: list[Ranked] = []
        for rank, event in events:
            response = etcd.WatchResponse()
            if self._add_event(response, watch, event):
                encoded.append((rank, response.SerializeToString()))
        return encoded

    def _add_event(self, to: etcd.WatchResponse, watch: Recipient, event: Event) -> etcd.Event | None:
        """Append an event to a response and return it, unless the watch does not want it.

        This also filters deletes, because a native request cannot exclude both kinds.
        """
        is_delete = event.kind == Event.DELETE
        options = watch.options
        if event.kv.mod_revision < watch.start or (is_delete and options.NODELETE in options.filters):
            return None
        added = to.events.add(type=etcd.Event.DELETE if is_delete else etcd.Event.PUT)
        self._keyspace.fill_kv(added.kv, event.kv)
        if event.HasField("prev_kv"):
            self._keyspace.fill_kv(added.prev_kv, event.prev_kv)
        return added


def ranked_events(page: ChangesResponse) -> Iterator[tuple[int, Event]]:
    """Yield `(rank, event)` pairs. The rank orders events by revision, and then by the index of their write."""
    for event, index in zip(page.events, page.write_indexes or repeat(0), strict=False):
        yield event.kv.mod_revision << 32 | index, event


def part_bytes(watch: Recipient) -> int:
    """Return the size of the parts into which the encoded events of a large revision are divided."""
    return FRAGMENT_BYTES_MAX if watch.options.fragment else PART_BYTES
