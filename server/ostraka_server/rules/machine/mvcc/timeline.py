"""A shard's logical clock, and the map from its times to the shard's state at feature level 17.

`coordination/DESIGN.md` has the rules. A time is in microseconds, and may be far ahead of the wall clocks. From level
18 on, changes are recorded in `stamps.py` instead, and this map only serves the history that precedes them.

The state at a time is one revision, except for the *late* parts: those of cross-shard transactions that have committed
by that time, but were resolved after it. Their claims have kept their keys unchanged until then, so those keys are read
at the revision of the resolve.

The map is kept twice:

- Every recent change is in memory, for reads of the present. A replica may forget these at any time.
- The checkpoint has one *span* for all changes of a second, for reads of the past. A time inside a span is unknown.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

from ostraka._protocol.wall_times import SKEW_MS_MAX
from ostraka_server.rules.machine.records import decoded, named
from ostraka_server.wire.record_pb2 import LogicalClock, TimeSpan

SECOND = 1_000_000

RECENT_CHANGES_MAX = 16_384
RECENT_LATE_MAX = 32_768
"""The changes and the late key ranges in memory at which the older half of the changes is forgotten."""

SPANS_MAX = 16_384
LATE_MAX = 65_536
"""The spans, and the late key ranges in them, at which old spans are merged. All replicas must merge the same ones."""

_CLOCK = b"clock"
_SPAN = b"span/"


class Late(NamedTuple):
    """The keys [start, end) that a transaction has written at `time`, and a later entry has applied at `revision`.

    An `end` of b"" means unbounded.
    """

    start: bytes
    end: bytes
    time: int
    revision: int


class State(NamedTuple):
    """The state of a shard at a time. The late ranges may overlap only if they have the same revision."""

    revision: int
    late: Sequence[Late]


@dataclass(slots=True)
class _Span:
    """Consecutive changes. The state is unknown at the times in [first, last)."""

    first: int
    last: int
    revision: int
    """The revision before the first change. It identifies the span."""
    wall_ms: int
    """The lowest wall time of any of the changes."""
    late: list[Late]
    """The late parts among the changes whose time is before `first`."""


class Timeline:
    """The logical clock of one shard, and the times of its changes. It is saved in checkpoints (`records.Part`)."""

    def __init__(self) -> None:
        self.now = 0
        """The time of the last applied entry, or 0 below feature level 17."""
        self.began = 0
        """The time of the entry that has started the clock."""
        self._flushed_at = 0

        self._recent_since = 0
        """The earliest time for which the three lists below are complete."""
        self._recent_times = array("Q")
        self._recent_revisions = array("Q")
        """The revision before the change whose time has the same index."""
        self._recent_late: list[Late] = []

        self._spans: list[_Span] = []
        self._late_in_spans = 0
        self._changed: dict[int, _Span | None] = {}
        """The spans that the next flush writes or deletes, by their revision. The last span is not tracked here."""
        self._entry_late: list[Late] = []
        """The late parts of the entry that is being applied."""

    # Records

    def load(self, records: Mapping[bytes, bytes]) -> None:
        clock = decoded(LogicalClock, records.get(_CLOCK, b""))
        self.now = self._flushed_at = self._recent_since = clock.now
        self.began = clock.began

        for name, data in named(records, _SPAN):
            record = decoded(TimeSpan, data)
            late = [Late(keys.start, keys.end, keys.time, keys.revision) for keys in record.late]
            self._spans.append(_Span(record.first, record.last, int.from_bytes(name), record.wall_ms, late))
            self._late_in_spans += len(late)

    def changed(self) -> Mapping[bytes, bytes | None]:
        if self.now == self._flushed_at:
            return {}
        if self._spans and self._spans[-1].last > self._flushed_at:
            self._touch(self._spans[-1])

        records = {_SPAN + revision.to_bytes(8): _encoded(span) for revision, span in self._changed.items()}
        records[_CLOCK] = LogicalClock(now=self.now, began=self.began).SerializeToString()
        self._changed.clear()
        self._flushed_at = self.now
        return records

    def _touch(self, span: _Span) -> None:
        self._changed[span.revision] = span

    # Changes made by entries

    def advance(self, wall_ms: int, time_min: int) -> None:
        """Begin an entry, whose time is at least its wall time and `time_min`, and after that of the previous entry."""
        self.now = max(self.now + 1, 1000 * wall_ms, time_min)
        if not self.began:
            self.began = self.now

    def note_resolved(self, time: int, revision: int, written: Iterable[tuple[bytes, bytes]]) -> None:
        """Record that the current entry has applied the key ranges of a transaction with this time, by `revision`."""
        if time < self.now:
            self._entry_late += (Late(start, end, time, revision) for start, end in written)

    def note_change(self, revision_before: int, wall_ms: int) -> None:
        """Record that the current entry, which has ended, has changed the revision."""
        now = self.now
        self._recent_times.append(now)
        self._recent_revisions.append(revision_before)

        spans = self._spans
        if spans and (span := spans[-1]).last // SECOND == now // SECOND:
            span.last = now
            if wall_ms < span.wall_ms:
                span.wall_ms = wall_ms
        else:
            self._begin_span(revision_before, wall_ms)

        if self._entry_late:
            self._add_late()
        if len(self._recent_times) > RECENT_CHANGES_MAX:
            self._forget_older_half()

    def _begin_span(self, revision: int, wall_ms: int) -> None:
        if self._spans:
            self._touch(self._spans[-1])
        if len(self._spans) >= SPANS_MAX or self._late_in_spans >= LATE_MAX:
            self._merge_old_spans()
        self._spans.append(_Span(self.now, self.now, revision, wall_ms, []))

    def _add_late(self) -> None:
        span = self._spans[-1]
        for late in self._entry_late:
            if late.time // SECOND == self.now // SECOND:  # Most are of this kind, and cost no space.
                span.first = min(span.first, late.time)
            else:
                span.late.append(late)
                self._late_in_spans += 1

        self._recent_late += self._entry_late
        self._entry_late = []
        if len(self._recent_late) > RECENT_LATE_MAX:
            self._forget_older_half()

    def _forget_older_half(self) -> None:
        count = (len(self._recent_times) + 1) // 2
        self._recent_since = self._recent_times[count - 1]
        del self._recent_times[:count]
        del self._recent_revisions[:count]

        kept_after = self._recent_revisions[0] if self._recent_revisions else None
        self._recent_late = [] if kept_after is None else _after(self._recent_late, kept_after)

    def _merge_old_spans(self) -> None:
        """Make the spans longer, in proportion to their age, until 25 % of both limits is free."""
        spans_per_age = SPANS_MAX
        while spans_per_age and (4 * len(self._spans) > 3 * SPANS_MAX or 4 * self._late_in_spans > 3 * LATE_MAX):
            merged = self._spans[:1]
            for span in self._spans[1:]:
                # The widths are powers of two, so that all shards keep the times at which the widest spans end.
                seconds = (self.now - span.last) // SECOND // spans_per_age
                width = SECOND << seconds.bit_length() >> 1 if seconds else SECOND
                if merged[-1].first // width == span.last // width:
                    self._absorb(merged[-1], span)
                else:
                    merged.append(span)
            self._spans = merged
            spans_per_age //= 2

    def _absorb(self, span: _Span, following: _Span) -> None:
        crossing = [late for late in following.late if late.time < span.first]
        self._late_in_spans -= len(following.late) - len(crossing)
        span.late += crossing
        span.last = following.last
        span.wall_ms = min(span.wall_ms, following.wall_ms)
        self._touch(span)
        self._changed[following.revision] = None

    def prune(self, compact_revision: int) -> None:
        """Drop the spans that begin with a compacted revision, except the last, to which their times then lead."""
        count = max(0, bisect_left(self._spans, compact_revision, key=attrgetter("revision")) - 1)
        for span in self._spans[:count]:
            self._changed[span.revision] = None
            self._late_in_spans -= len(span.late)
        del self._spans[:count]

    # Reads. `current` is the revision after the last change here. The revision of a result may have been compacted.

    def recent_state(self, time: int, current: int) -> State | None:
        """Return the state at a recent time, or None if this replica has forgotten it."""
        if time < self._recent_since:
            return None
        index = bisect_right(self._recent_times, time)
        if index == len(self._recent_times):
            return State(current, ())
        revision = self._recent_revisions[index]
        return State(revision, [late for late in _after(self._recent_late, revision) if late.time <= time])

    def last_known_time(self, time: int) -> int:
        """Return `time` if `past_state` knows it, and otherwise the end of the second before its span."""
        later = self._spans_after(time)
        if later and later[0].first <= time:
            return later[0].first // SECOND * SECOND - 1
        return time

    def past_state(self, time: int, current: int) -> State:
        """Return the state at a time that `last_known_time` has returned."""
        later = self._spans_after(time)
        if not later:
            return State(current, ())
        return State(later[0].revision, [late for span in later for late in span.late if late.time <= time])

    def was_ahead_at(self, time: int) -> bool:
        """Return whether the state at a time lacks a change that, by its wall time, was made clearly before it."""
        earliest_ms = time // 1000 - SKEW_MS_MAX
        return any(span.wall_ms < earliest_ms for span in self._spans_after(time))

    def _spans_after(self, time: int) -> Sequence[_Span]:
        return self._spans[bisect_right(self._spans, time, key=attrgetter("last")) :]


def _after(late: list[Late], revision: int) -> list[Late]:
    """Return those of the late parts, which are in the order of their resolves, that were applied after a revision."""
    return late[bisect_right(late, revision, key=attrgetter("revision")) :]


def _encoded(span: _Span | None) -> bytes | None:
    if span is None:
        return None
    record = TimeSpan(first=span.first, last=span.last, wall_ms=span.wall_ms)
    for late in span.late:
        record.late.add(**late._asdict())
    return record.SerializeToString()
