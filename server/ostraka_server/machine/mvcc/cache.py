"""An in-memory cache of the checkpoint's rows."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ostraka_server.machine.mvcc.overlay import ROW_OVERHEAD_BYTES
from ostraka_server.machine.mvcc.rows import UNKNOWN, Unknown
from ostraka_server.values import Row


class Cache:
    """A cache of checkpoint rows that is bounded in bytes.

    It has two generations. A lookup moves a row to the young generation, which replaces the old one when it is full.
    None marks a key that is known to be absent. The size may be overestimated, because a key that is put twice counts
    twice, but it is never underestimated.
    """

    def __init__(self, bytes_max: int = 16 << 20, grown: Callable[[int], object] = lambda size: None) -> None:
        """Create an empty cache of rows.

        `grown` is called with the number of bytes added, and may call `age`.
        """
        self._half = bytes_max // 2
        self._grown = grown
        self._young: dict[bytes, Row | None] = {}
        self._old: dict[bytes, Row | None] = {}
        self._young_bytes = self._old_bytes = 0

    @property
    def size_bytes(self) -> int:
        """The estimated memory use."""
        return self._young_bytes + self._old_bytes

    def get(self, key: bytes) -> Row | Unknown | None:
        """Return the cached row, None if the key is known to be absent, or UNKNOWN if the key is not cached."""
        row = self._young.get(key, UNKNOWN)
        if row is UNKNOWN:
            row = self._old.get(key, UNKNOWN)
            if row is not UNKNOWN:
                self.put(key, row)
        return row

    def put(self, key: bytes, row: Row | None) -> None:
        """Remember what the checkpoint holds for `key`."""
        size = ROW_OVERHEAD_BYTES + len(key) + (len(row.value) if row is not None else 0)
        if self._make_room(size):
            self._young[key] = row

    def absorb(self, rows: Mapping[bytes, Row | None], size: int) -> None:
        """Add the changed rows, of `size` bytes in total, that a flush has written to the checkpoint.

        Cached rows for the same keys are now stale, so the whole cache is cleared if the overlay does not fit.
        """
        if self._make_room(size):
            self._young.update(rows)
        else:
            self.age()
            self.age()

    def age(self) -> None:
        """Evict the rows that were not used since the previous call."""
        self._old, self._old_bytes = self._young, self._young_bytes
        self._young, self._young_bytes = {}, 0

    def _make_room(self, size: int) -> bool:
        if size > self._half:
            return False
        if self._young_bytes + size > self._half:
            self.age()
        self._young_bytes += size
        self._grown(size)
        return True


class Caches:
    """The caches of all shards on a node.

    They share one memory limit, and the largest evicts rows when it is exceeded.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._spare_bytes = bytes_max
        """A lower bound on the unused memory."""
        self._of: dict[int, Cache] = {}

    def begin(self, group: int) -> Cache:
        """Create a cache for a group, replacing its previous one."""
        cache = self._of[group] = Cache(self._bytes_max, self._take)
        return cache

    def _take(self, size: int) -> None:
        self._spare_bytes -= size
        while self._spare_bytes < 0:
            self._spare_bytes = self._bytes_max - sum(each.size_bytes for each in self._of.values())
            if self._spare_bytes < 0:
                max(self._of.values(), key=lambda each: each.size_bytes).age()
