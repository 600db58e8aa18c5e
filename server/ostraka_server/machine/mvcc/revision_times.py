"""A sparse map from the leaders' wall-clock times to revisions, for reads at a time and compaction by age.

1. The last revision of each second is recorded with its time. A lookup therefore returns a revision that existed at
that time, and misses at most one second of writes.
2. Times never decrease. A timestamp below the last recorded one is raised to it.
3. At most `POINTS_MAX` points are kept. When the map is full, every second point of its older half is dropped.
4. After a compaction, the map starts with the last point at or before the compaction revision.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from itertools import pairwise

from ostraka_server.machine.records import MalformedRecord, decoded, named
from ostraka_server.wire.record_pb2 import Moments as StoredMoments

POINTS_MAX = 16_384
"""The maximum number of (time, revision) points. It must never change, because all replicas must drop the same ones."""

_PREFIX = b"moments/"
_RECORD_MS = 1 << 18
"""The span of time whose (time, revision) points share one checkpoint record, about four minutes."""


class RevisionTimes:
    """Maps wall-clock times to a shard's revisions, for reads at a time and compaction by age.

    It is saved in checkpoints.
    """

    def __init__(self) -> None:
        self._times: list[int] = []
        self._revisions: list[int] = []
        self._dirty: set[int] = set()  # The numbers of the changed records.

    def load(self, records: Mapping[bytes, bytes]) -> None:
        for _, data in named(records, _PREFIX):
            stored = decoded(StoredMoments, data)
            self._times += stored.unix_ms
            self._revisions += stored.revision
        if len(self._times) != len(self._revisions) or not (_ascends(self._times) and _ascends(self._revisions)):
            raise MalformedRecord("the revision times in the checkpoint are not in ascending order")

    def changed(self) -> Mapping[bytes, bytes | None]:
        changed = {_PREFIX + number.to_bytes(8, "big"): self._record(number) for number in sorted(self._dirty)}
        self._dirty.clear()
        return changed

    def note(self, unix_ms: int, revision: int) -> int:
        """Record that the shard reached `revision`. Return the recorded time, which is never below the previous one."""
        times, revisions = self._times, self._revisions
        if times:
            last = times[-1]
            unix_ms = max(unix_ms, last)
            if unix_ms // 1000 == last // 1000:
                self._touch(last)
                times.pop()
                revisions.pop()
            elif len(times) == POINTS_MAX:
                self._thin()
        times.append(unix_ms)
        revisions.append(revision)
        self._touch(unix_ms)
        return unix_ms

    @property
    def last_ms(self) -> int:
        """The last recorded time, or 0 if there is none."""
        return self._times[-1] if self._times else 0

    def note_gap(self, revision: int) -> None:
        """Map the times after the last recorded second to `revision`, the first one that a recovery has lost."""
        self.note(self.last_ms // 1000 * 1000 + 1000, revision)

    def revision_at(self, unix_ms: int) -> int:
        """Return the last revision known to exist at this time, or 1 (the empty shard) if there is none."""
        after = bisect_right(self._times, unix_ms)
        return self._revisions[after - 1] if after else 1

    def prune(self, compact_revision: int) -> None:
        """Drop the (time, revision) points of compacted revisions, except the last one."""
        keep = max(0, bisect_right(self._revisions, compact_revision) - 1)
        for unix_ms in self._times[:keep]:
            self._touch(unix_ms)
        del self._times[:keep]
        del self._revisions[:keep]

    def _thin(self) -> None:
        half = len(self._times) // 2
        for unix_ms in self._times[1:half:2]:
            self._touch(unix_ms)
        del self._times[1:half:2]
        del self._revisions[1:half:2]

    def _touch(self, unix_ms: int) -> None:
        self._dirty.add(unix_ms // _RECORD_MS)

    def _record(self, number: int) -> bytes | None:
        first, end = (bisect_left(self._times, each * _RECORD_MS) for each in (number, number + 1))
        if first == end:
            return None
        return StoredMoments(unix_ms=self._times[first:end], revision=self._revisions[first:end]).SerializeToString()


def _ascends(numbers: Sequence[int]) -> bool:
    return all(one < next_one for one, next_one in pairwise(numbers))
