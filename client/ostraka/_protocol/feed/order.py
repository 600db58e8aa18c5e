"""Holds the events of a watch until they can be delivered as whole transactions in order. This module does no I/O.

DESIGN.md has the rules, and explains stamps and floors.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate, groupby
from operator import itemgetter
from typing import Final

from ostraka._protocol.feed.cursor import Ahead, Cursor, Part
from ostraka._protocol.key_ranges import next_key
from ostraka.v1.watch_pb2 import Event

HELD_EVENTS_MAX: Final = 10_000
HELD_BYTES_MAX: Final = 16 << 20
"""With more held events or bytes than this, a feed reads only what it needs to release some."""

LATE_KEYS_MAX: Final = 1024
"""With more late keys than this, a position has revisions ahead even if the client has not asked for them."""

type _Held = tuple[int, int, bytes, int, int, Event]
"""The time, the origin, the key, the revision and the size of an event, and that event."""

_TIME, _SIZE, _EVENT = itemgetter(0), itemgetter(4), itemgetter(5)
_PLACE: Final = itemgetter(0, 1, 2, 3)


@dataclass(eq=False)
class Step:
    """Whole transactions in the order of their delivery. It may be empty."""

    events: Sequence[Event]
    reached: Cursor
    """A position whose changes have all been delivered after this step. Late events of the step can lie beyond it."""
    takes_ahead: bool = True
    """Whether the positions name late events by their revisions, instead of their keys."""
    _latest: tuple[int, Cursor] | None = field(default=None, init=False)
    """The number of events for which `partly_applied_to` was called last, and its result."""

    def _replace(self, *, events: Sequence[Event]) -> Step:
        """Return a step with only some of the events, as the method of a batch does."""
        return Step(events, self.reached, self.takes_ahead)

    def applied_to(self, cursor: Cursor) -> Cursor:
        """Return the position after this step, given the one before it."""
        return self._including(cursor.joined(self.reached), self.events)

    def partly_applied_to(self, cursor: Cursor, count: int) -> Cursor:
        """Return the position after the transactions that lie wholly within the first `count` events."""
        count = self._boundaries[bisect_right(self._boundaries, count) - 1]

        # A consumer may ask after each of many events, so each call continues from the previous one.
        latest = self._latest
        done, cursor = latest if latest is not None and latest[0] <= count else (0, cursor)
        revisions = [0] * len(self.reached.starts)
        for index, revision in self._progress[done:count]:
            revisions[index] = revision

        reached = Cursor(self.reached.starts, tuple(revisions), cursor.end)
        cursor = self._including(cursor.joined(reached), self.events[done:count])
        self._latest = count, cursor
        return cursor

    @cached_property
    def _boundaries(self) -> list[int]:
        """The numbers of events after which no transaction is incomplete."""
        return [0, *accumulate(len(list(events)) for _, events in groupby(self.events, transaction_of))]

    @cached_property
    def _progress(self) -> list[tuple[int, int]]:
        """For each event, the index of its part, and the revision up to which that part is complete after the event."""
        revisions = list(self.reached.revisions)
        progress = []
        for event in reversed(self.events):
            index = bisect_right(self.reached.starts, event.kv.key) - 1
            progress.append((index, revisions[index]))
            revisions[index] = min(revisions[index], event.kv.mod_revision - 1)
        return progress[::-1]

    def _including(self, cursor: Cursor, events: Iterable[Event]) -> Cursor:
        """Add to a position those events that have overtaken an earlier revision of their shard."""
        changes = [(event.kv.key, event.kv.mod_revision) for event in events]
        late = [change for change in changes if change[1] > cursor.revision_of_part(change[0])]
        if cursor.has_late_changes:
            late = [change for change in late if not cursor.includes(*change)]
        if not late:
            return cursor

        if not self.takes_ahead and len(cursor.late) + len(late) <= LATE_KEYS_MAX:
            keys: list[Part] = [(key, next_key(key), revision) for key, revision in late]
            return cursor.with_late((*cursor.late, *keys))
        parts = list(cursor.parts())
        ahead: set[Ahead] = set(cursor.ahead)
        for key, revision in late:
            start, end, _ = parts[bisect_right(cursor.starts, key) - 1]
            ahead.add((start, end, revision - 1, revision))
        return cursor.with_ahead(ahead)


def transaction_of(event: Event) -> tuple[int, int]:
    """Return what adjacent events of a step have in common if they belong to one transaction."""
    return event.time, event.origin or event.kv.mod_revision


class Order:
    """The events of one watch that have arrived, but were not released yet."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._held: list[_Held] = []
        """The events in the order of their stamps, keys and revisions."""

    def __len__(self) -> int:
        return len(self._held)

    @property
    def is_full(self) -> bool:
        """Whether the events have reached the limit of their number or their size."""
        return len(self._held) >= HELD_EVENTS_MAX or self.size_bytes >= HELD_BYTES_MAX

    def add(self, events: Iterable[Event]) -> int:
        """Hold one or more events, and return the highest of their times."""
        added = [(each.time, each.origin, each.kv.key, each.kv.mod_revision, each.ByteSize(), each) for each in events]
        added.sort(key=_PLACE)
        self.size_bytes += sum(map(_SIZE, added))

        # Most events follow all that are held, so only the overlap is sorted again.
        first = bisect_left(self._held, added[0][0], key=_TIME)
        self._held[first:] = sorted((*self._held[first:], *added), key=_PLACE)
        return added[-1][0]

    def release(self, floor: float, snapshot: Cursor | None = None, snapshot_floor: float = 0) -> list[Event]:
        """Remove and return the events before `floor`, and those of `snapshot` before `snapshot_floor`."""
        held = self._held
        stop = bisect_left(held, floor, key=_TIME)
        released = held[:stop]
        kept: list[_Held] = []
        if snapshot is not None:
            first, stop = stop, bisect_left(held, snapshot_floor, stop, key=_TIME)
            for item in held[first:stop]:
                (released if snapshot.includes(item[2], item[3]) else kept).append(item)

        held[:stop] = kept
        self.size_bytes -= sum(map(_SIZE, released))
        return list(map(_EVENT, released))

    def revisions_by_part(self, starts: Sequence[bytes]) -> dict[int, list[int]]:
        """Return the revisions of the held events, by the index of their part among parts that begin at `starts`."""
        revisions: dict[int, list[int]] = {}
        for _, _, key, revision, _, _ in self._held:
            revisions.setdefault(bisect_right(starts, key) - 1, []).append(revision)
        return revisions
