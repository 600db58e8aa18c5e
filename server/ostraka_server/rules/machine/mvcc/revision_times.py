"""A sparse map from the leaders' wall-clock times to revisions, for reads at a time and compaction by age.

1. The last revision of each second is recorded with its time. A lookup therefore returns a revision that existed at
that time, and misses at most one second of writes.
2. A timestamp that is slightly below the last recorded one is raised to it. One that is more than `SKEW_MS_MAX`
lower shows that a clock was wrong, and starts a new *run* of ascending times. Below feature level 11 it is raised too.
3. At most `POINTS_MAX` points are kept. When the map is full, every second point of its older half is dropped.
4. After a compaction, the map starts with the last point at or before the compaction revision. An earlier point
with a later time is kept too, unless that time is still ahead of the newest point, because it makes lookups ambiguous.
For example, if the times are 10:30, 10:00 and 10:40, and the second point is at the compaction revision, only the first
one shows that 10:15 has occurred twice.
5. `is_known` reports whether a lookup can be trusted. It uses the reader's clock, so no entry may use it.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from itertools import pairwise

from ostraka._protocol.wall_times import SKEW_MS_MAX, is_unambiguous
from ostraka_server.rules.machine.records import MalformedRecord, decoded, named
from ostraka_server.wire.record_pb2 import Moments as StoredMoments

POINTS_MAX = 16_384
"""The maximum number of (time, revision) points. It must never change, because all replicas must drop the same ones."""

_PREFIX = b"moments/"
_RECORD_MS = 1 << 18
"""The span of time whose (time, revision) points share one checkpoint record, about four minutes."""
_RUN = 1 << 64
"""A point's place is `run * _RUN + time`, so that places ascend even if times do not."""


class RevisionTimes:
    """Maps wall-clock times to a shard's revisions, for reads at a time and compaction by age.

    It is saved in checkpoints.
    """

    def __init__(self) -> None:
        self._places: list[int] = []
        """The run and the time of each point as one number (see `_RUN`), in ascending order."""
        self._revisions: list[int] = []
        """The revision of each point."""
        self._dirty: set[int] = set()  # The numbers of the changed records.

    def load(self, records: Mapping[bytes, bytes]) -> None:
        """Fill an empty map from the records of a checkpoint. Raises MalformedRecord."""
        numbered = [(int.from_bytes(name), data) for name, data in named(records, _PREFIX)]
        for number, data in sorted(numbered):
            stored = decoded(StoredMoments, data)
            run = _run_of(number * _RECORD_MS)
            self._places += (_place(run, unix_ms) for unix_ms in stored.unix_ms)
            self._revisions += stored.revision

        places = self._places
        revisions = self._revisions
        if len(places) != len(revisions) or not _ascends(places) or revisions != sorted(revisions):
            raise MalformedRecord("the revision times in the checkpoint are not in ascending order")

    def changed(self) -> Mapping[bytes, bytes | None]:
        """Return the records that have changed, with None for a deleted one, and mark them as unchanged."""
        changed = {_name(number): self._record(number) for number in sorted(self._dirty)}
        self._dirty.clear()
        return changed

    def note(self, unix_ms: int, revision: int, *, may_go_back: bool = False) -> int:
        """Record that the shard had reached `revision` at a time. Return the time, which may have been raised.

        With `may_go_back`, a time that is more than `SKEW_MS_MAX` below the last one starts a new run instead.
        """
        places = self._places
        revisions = self._revisions
        place = unix_ms
        if places:
            last_place = places[-1]
            run, last_ms = divmod(last_place, _RUN)
            # A jump back shows that a clock was wrong. A new run keeps later revisions from inheriting its time.
            if may_go_back and unix_ms < last_ms - SKEW_MS_MAX:
                place = _place(run + 1, unix_ms)
            else:
                unix_ms = max(unix_ms, last_ms)
                place = run * _RUN + unix_ms  # `_place` is inlined, because this is on the path of writes.

            # Only the last point of each second is kept.
            if unix_ms // 1000 == last_ms // 1000:
                self._touch(last_place)
                places.pop()
                revisions.pop()
            elif len(places) == POINTS_MAX:
                self._thin()
        places.append(place)
        revisions.append(revision)
        self._touch(place)
        return unix_ms

    @property
    def last_ms(self) -> int:
        """The last recorded time, or 0 if there is none."""
        return self._places[-1] % _RUN if self._places else 0

    def points(self) -> list[tuple[int, int]]:
        """Return the (time, revision) points in the order in which they were recorded."""
        return [(_unix_ms_of(place), revision) for place, revision in zip(self._places, self._revisions, strict=True)]

    def note_gap(self, revision: int) -> None:
        """Map the times after the last recorded second to `revision`, the first one that a recovery has lost."""
        self.note(_start_of_second(self.last_ms) + 1000, revision)

    def revision_at(self, unix_ms: int) -> int:
        """Return the last revision known to exist at this time, or 1 (the empty shard) if there is none."""
        places = self._places
        # The runs are searched from the newest to the oldest.
        run_end = len(places)
        while run_end:
            run = _run_of(places[run_end - 1])
            run_start = bisect_left(places, _place(run, 0))
            after = bisect_right(places, _place(run, unix_ms))
            if after > run_start:
                return self._revisions[after - 1]
            run_end = run_start
        return 1

    def time_of(self, revision: int) -> int:
        """Return the start of the first recorded second by whose end a revision existed, or 0 if there is none."""
        index = bisect_left(self._revisions, revision)
        if index == len(self._places):
            return 0
        return _start_of_second(self._time_at(index))

    def is_known(self, unix_ms: int, now_ms: int) -> bool:
        """Return whether `revision_at` is right for this time, as far as the points and the reader's clock show.

        After a time has jumped back, nothing shows which clock was right. The disputed period is therefore unknown, and
        so is a time next to a point in the reader's future. The next write, or an idle leader's entry with
        `marks_time`, ends that period.
        """
        places = self._places
        if not places:
            return True
        is_one_run = _run_of(places[0]) == _run_of(places[-1])
        if is_one_run and self.last_ms <= now_ms + SKEW_MS_MAX:
            return True
        return is_unambiguous(self.points(), unix_ms, now_ms)

    def prune(self, compact_revision: int) -> None:
        """Drop the (time, revision) points of compacted revisions, except the last one."""
        places = self._places
        first_kept = bisect_right(self._revisions, compact_revision) - 1
        if first_kept <= 0:
            return
        for place in places[:first_kept]:
            self._touch(place)

        # An earlier point with a later time makes lookups ambiguous. It is kept, so that `is_known` can report that.
        latest = max(range(first_kept), key=self._time_at)
        has_jumped_back = self._time_at(first_kept) < self._time_at(latest)
        has_caught_up = self._time_at(latest) <= self.last_ms
        if has_jumped_back and has_caught_up:
            places[:first_kept] = [places[latest]]
            self._revisions[:first_kept] = [self._revisions[latest]]
        else:
            del places[:first_kept]
            del self._revisions[:first_kept]

    def _time_at(self, index: int) -> int:
        return _unix_ms_of(self._places[index])

    def _thin(self) -> None:
        """Drop every second point of the older half."""
        half = len(self._places) // 2
        for place in self._places[1:half:2]:
            self._touch(place)
        del self._places[1:half:2]
        del self._revisions[1:half:2]

    def _touch(self, place: int) -> None:
        """Mark the record that holds a point as changed."""
        self._dirty.add(place // _RECORD_MS)

    def _record(self, number: int) -> bytes | None:
        first = bisect_left(self._places, number * _RECORD_MS)
        end = bisect_left(self._places, (number + 1) * _RECORD_MS)
        if first == end:
            return None
        times = [_unix_ms_of(place) for place in self._places[first:end]]
        return StoredMoments(unix_ms=times, revision=self._revisions[first:end]).SerializeToString()


def _place(run: int, unix_ms: int) -> int:
    return run * _RUN + unix_ms


def _run_of(place: int) -> int:
    return place // _RUN


def _unix_ms_of(place: int) -> int:
    return place % _RUN


def _name(number: int) -> bytes:
    # The records of the first run keep the names that they have below feature level 11.
    is_first_run = _run_of(number * _RECORD_MS) == 0
    return _PREFIX + number.to_bytes(8 if is_first_run else 16)


def _start_of_second(unix_ms: int) -> int:
    return unix_ms // 1000 * 1000


def _ascends(numbers: Sequence[int]) -> bool:
    return all(earlier < later for earlier, later in pairwise(numbers))
