"""The recent changes of watched shards, in memory and in revision order."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence

from ostraka_server.machine import ChangeQuery, KeyChange

BUFFERS_BYTES_MAX = 32 << 20
"""The estimated memory of the recent changes that a node keeps for watches, in all shards together."""

CHANGE_MEMORY_BYTES = 500
"""The estimated memory of a buffered change in bytes, apart from its key and values."""

EVICTED_SHARE_DIVISOR = 8
"""An eviction removes at least 1/8 of a buffer's changes, so that its cost per change is constant."""


class ChangeBuffer:
    """Holds all changes of one shard in the revisions `(after, through]`."""

    def __init__(self, revision: int) -> None:
        self.after = self.through = revision
        self.size_bytes = 0
        self._changes: list[KeyChange] = []

    def append(self, changes: Sequence[KeyChange], through: int) -> None:
        """Add the changes that lead to the revision `through`."""
        self._changes += changes
        self.through = through
        self.size_bytes += _memory_of(changes)

    def evict(self) -> None:
        """Remove the oldest revisions. The buffer must not be empty."""
        changes = self._changes
        self.after = changes[len(changes) // EVICTED_SHARE_DIVISOR][0]
        count = bisect_left(changes, (self.after + 1,))
        self.size_bytes -= _memory_of(changes[:count])
        del changes[:count]

    def select(self, query: ChangeQuery) -> Iterator[KeyChange]:
        """Return a lazy iterator over the changes within a query's keys and revisions. `append` invalidates it."""
        changes, start, end = self._changes, query.start, query.end
        indexes = range(bisect_left(changes, query.first), bisect_left(changes, (query.through + 1,)))
        found = map(changes.__getitem__, indexes)
        return (change for change in found if start <= change[1] and (end is None or change[1] < end))


class ChangeBuffers:
    """The change buffers of one node. If they exceed their shared limit, the largest evicts its oldest changes."""

    def __init__(self, bytes_max: int = BUFFERS_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._size_bytes = 0
        self._buffers: list[ChangeBuffer] = []

    def open(self, revision: int) -> ChangeBuffer:
        """Create an empty buffer for a shard that is at `revision`."""
        self._buffers.append(buffer := ChangeBuffer(revision))
        return buffer

    def close(self, buffer: ChangeBuffer) -> None:
        """Release the memory of a buffer."""
        self._buffers.remove(buffer)
        self._size_bytes -= buffer.size_bytes

    def append(self, buffer: ChangeBuffer, changes: Sequence[KeyChange], through: int) -> None:
        """Add the changes that lead to the revision `through` to one of the buffers."""
        before = buffer.size_bytes
        buffer.append(changes, through)
        self._size_bytes += buffer.size_bytes - before
        while self._size_bytes > self._bytes_max:
            max(self._buffers, key=lambda each: each.size_bytes).evict()
            self._size_bytes = sum(each.size_bytes for each in self._buffers)


def _memory_of(changes: Sequence[KeyChange]) -> int:
    sizes = [len(key) + (len(row[1]) if row else 0) + (len(past[1]) if past else 0) for _, key, row, past in changes]
    return CHANGE_MEMORY_BYTES * len(changes) + sum(sizes)
