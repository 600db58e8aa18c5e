"""A compact record of which keys have changed at which revisions, without their values."""

from array import array
from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate
from operator import itemgetter

from ostraka_server.rules.machine.mvcc.changes import ChangeQuery, KeyChange, Place


class ChangedKeys:
    """The keys and revisions of some puts, or of some deletes. A change takes 12 bytes in addition to its key."""

    __slots__ = ("_are_deletes", "_first_revision", "_keys", "_offsets", "_revisions", "highest", "lowest", "through")

    def __init__(self, changes: Sequence[Place | KeyChange], *, are_deletes: bool) -> None:
        """Record one or more changes, which may be in any order."""
        # A change begins with its place, which is its revision and its key.
        by_key = sorted(changes, key=itemgetter(1))
        revisions = [change[0] for change in by_key]
        keys = [change[1] for change in by_key]

        self.lowest = keys[0]
        self.highest = keys[-1]
        self.through = max(revisions)
        self._first_revision = min(revisions)
        self._are_deletes = are_deletes

        # The sorted keys are packed into one string, in which key `i` lies between the offsets `i` and `i + 1`.
        self._keys = b"".join(keys)
        self._offsets = array("I", accumulate(map(len, keys), initial=0))
        self._revisions = array("Q", revisions)

    @property
    def exact_bytes(self) -> int:
        """The memory that `coarsen` frees."""
        return len(self._keys) + len(self._revisions) * (self._offsets.itemsize + self._revisions.itemsize)

    def coarsen(self) -> None:
        """Keep only the bounds of the keys and of the revisions. Everything within them then counts as changed."""
        self._keys = b""
        del self._offsets[:]
        del self._revisions[:]

    def unchanged_through(self, query: ChangeQuery) -> int:
        """Return the last of a query's revisions up to which it selects none of these changes. Ignores `from_key`."""
        start = query.start
        end = query.end
        after = query.after
        through = query.through

        misses_keys = start > self.highest or (end is not None and end <= self.lowest)
        if misses_keys:
            return through
        misses_revisions = after >= self.through or through < self._first_revision
        selects_kind = query.deletes if self._are_deletes else query.puts
        if misses_revisions or not selects_kind:
            return through
        if not self._revisions:  # The record was coarsened, so any key may have changed in its first revision.
            return max(after, self._first_revision - 1)

        indexes = range(len(self._revisions))
        low = bisect_left(indexes, start, key=self._key_at)
        high = None if end is None else bisect_left(indexes, end, low, key=self._key_at)
        selected = [revision for revision in self._revisions[low:high] if after < revision <= through]
        return min(selected) - 1 if selected else through

    def _key_at(self, index: int) -> bytes:
        return self._keys[self._offsets[index] : self._offsets[index + 1]]
