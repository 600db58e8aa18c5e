"""The progress of a watch: one revision for each part of its key range. This module does no I/O."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple

from ostraka.errors import Compacted
from ostraka.v1.common_pb2 import Position


def check_same_cluster(expected: Iterable[int], found: int) -> None:
    """Raise Compacted if a position of one of the clusters `expected` is used in `found`. An unknown id is 0.

    The remedy is the same as after a compaction, and as for a position from before a restore: read the state again.
    """
    for cluster in expected:
        if cluster and found and cluster != found:
            raise Compacted(
                f"the position belongs to another cluster ({cluster:016x} instead of {found:016x}), whose history this "
                "cluster does not have. A cluster that was restored or formed again is another cluster"
            ) from None


class Cursor(NamedTuple):
    """An immutable position. The parts begin at `starts`, and the last one ends at `end`, where b"" means unbounded.

    Parts are divided when shards split, and are never merged. Both halves of a shard continue its revisions, so a
    revision stays valid for every piece of its part.
    """

    starts: tuple[bytes, ...]
    revisions: tuple[int, ...]
    end: bytes
    cluster: int = 0
    """The id of the cluster whose revisions these are, or 0 if it is unknown."""

    @classmethod
    def within(cls, position: Position, start: bytes, end: bytes) -> Cursor:
        """Return the part of a position that covers the keys `[start, end)`. Raises ValueError if there is none."""
        starts = tuple(part.start for part in position.parts)
        whole = cls(starts, tuple(part.revision for part in position.parts), position.end)
        is_ascending = all(lower < upper for lower, upper in pairwise(starts))
        if not starts or not is_ascending or not all(whole.revisions):
            raise ValueError("the position is invalid: use one that a watch or a read has returned")

        ends_too_early = bool(whole.end) and (not end or end > whole.end)
        if start < starts[0] or ends_too_early:
            raise ValueError(
                "the position does not cover the watched keys: use one from a watch or a read of the same keys, or "
                "the position of all keys"
            )

        without_revisions = cls((start,), (0,), end).divided(starts)
        return without_revisions._with_revisions_of(whole)

    def wire(self) -> Position:
        """Return the cursor as a protobuf message."""
        parts = [Position.Part(start=start, revision=revision) for start, _, revision in self.parts()]
        return Position(parts=parts, end=self.end, cluster=self.cluster)

    def parts(self) -> Iterator[tuple[bytes, bytes, int]]:
        """Return the start, the end and the revision of each part, in key order."""
        return zip(self.starts, (*self.starts[1:], self.end), self.revisions, strict=True)

    def revision_of(self, key: bytes) -> int:
        """Return the revision of the part that contains `key`."""
        return self.revisions[bisect_right(self.starts, key) - 1]

    def divided(self, keys: Iterable[bytes]) -> Cursor:
        """Return the same position, with parts that also begin at those of `keys` that lie inside the range."""
        inside = (key for key in keys if self.starts[0] < key and (not self.end or key < self.end))
        starts = tuple(sorted({*self.starts, *inside}))
        return self._replace(starts=starts)._with_revisions_of(self)

    def advanced(self, start: bytes, end: bytes, revision: int) -> Cursor:
        """Return a cursor in which the keys `[start, end)` have reached at least `revision`."""
        if len(self.starts) == 1 and (start, end) == (self.starts[0], self.end):  # This is the common case.
            return Cursor(self.starts, (max(revision, self.revisions[0]),), end, self.cluster)

        is_aligned = start in self.starts and (end == self.end or end in self.starts)
        aligned = self if is_aligned else self.divided((start, end))
        starts = aligned.starts
        revisions = aligned.revisions

        # The parts in `[first:stop]` now cover exactly these keys.
        first = bisect_left(starts, start)
        stop = bisect_left(starts, end) if end else len(starts)
        raised = (max(revision, own) for own in revisions[first:stop])
        return Cursor(starts, (*revisions[:first], *raised, *revisions[stop:]), self.end, self.cluster)

    def has_reached(self, other: Cursor) -> bool:
        """Return whether no key is at a lower revision than in `other`, which must cover the same keys."""
        return all(self.revision_of(key) >= other.revision_of(key) for key in (*self.starts, *other.starts))

    def _with_revisions_of(self, other: Cursor) -> Cursor:
        return self._replace(revisions=tuple(map(other.revision_of, self.starts)))
