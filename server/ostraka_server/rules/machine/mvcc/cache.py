"""An in-memory cache of the key-value rows that are stored in a shard's checkpoint on disk."""

from collections.abc import Callable, Mapping

from ostraka_server.base.values import Row
from ostraka_server.rules.machine.mvcc.overlay import ROW_OVERHEAD_BYTES
from ostraka_server.rules.machine.mvcc.rows import UNKNOWN, Unknown


class RowCache:
    """A cache of checkpoint rows that is bounded in bytes.

    It has two generations. A lookup moves a row to the young generation, which replaces the old one when it is full.
    None marks a key that is known to be absent. The size may be overestimated, because a key that is put twice counts
    twice, but it is never underestimated.

    Unlike an LRU list, generations absorb a flushed overlay in one call, so a frequently written key is never read from
    the disk. A row that an overlay has replaced may stay cached, because reads consult the overlay first, and its rows
    enter the young generation before it is dropped.
    """

    def __init__(
        self,
        bytes_max: int = 16 << 20,
        grown: Callable[[int], object] = lambda size: None,
        evicted: Callable[[dict[bytes, Row | None]], object] = lambda rows: None,
    ) -> None:
        """Create an empty cache of rows.

        `grown` is called with the number of bytes added, and may call `age`. `evicted` takes over the evicted rows.
        """
        self._generation_bytes_max = bytes_max // 2
        self._grown = grown
        self._evicted = evicted
        self._young: dict[bytes, Row | None] = {}
        self._old: dict[bytes, Row | None] = {}
        self._young_bytes = 0
        self._old_bytes = 0

    @property
    def size_bytes(self) -> int:
        """The estimated memory that the cached rows use, in bytes."""
        return self._young_bytes + self._old_bytes

    @property
    def batch_bytes_max(self) -> int:
        """The size of the rows that can be added for a batch without evicting its first rows before they are used."""
        return self._generation_bytes_max // 2

    def unknown(self, keys: set[bytes]) -> set[bytes]:
        """Return those `keys` that are not cached."""
        return keys.difference(self._young).difference(self._old)

    def get(self, key: bytes) -> Row | Unknown | None:
        """Return the cached row, None if the key is known to be absent, or UNKNOWN if the key is not cached."""
        row = self._young.get(key, UNKNOWN)
        if row is UNKNOWN:
            row = self._old.get(key, UNKNOWN)
            if row is not UNKNOWN:
                self.put(key, row)
        return row

    def put(self, key: bytes, row: Row | None) -> None:
        """Cache the row that the checkpoint on disk holds for `key`. None records that the key does not exist."""
        size = ROW_OVERHEAD_BYTES + len(key) + (len(row.value) if row is not None else 0)
        if self._reserve(size):
            self._young[key] = row

    def put_many(self, rows: Mapping[bytes, Row | None]) -> int:
        """Do the same as `put` for several keys, and return the memory that their rows need."""
        value_bytes = sum([len(row.value) for row in rows.values() if row is not None])
        size = ROW_OVERHEAD_BYTES * len(rows) + sum(map(len, rows)) + value_bytes
        if self._reserve(size):
            self._young.update(rows)
        return size

    def absorb(self, rows: Mapping[bytes, Row | None], size: int) -> None:
        """Cache the changed rows that a flush has just written, which take `size` bytes in total.

        If they do not fit, the whole cache is cleared, because it may hold stale rows for the same keys.
        """
        if self._reserve(size):
            self._young.update(rows)
        else:
            # Each call evicts one of the two generations.
            self.age()
            self.age()

    def age(self) -> None:
        """Evict the rows that were not used since the previous call."""
        self._evicted(self._old)
        self._old = self._young
        self._old_bytes = self._young_bytes
        self._young = {}
        self._young_bytes = 0

    def _reserve(self, size: int) -> bool:
        """Reserve `size` bytes in the young generation. Return False if they exceed a whole generation."""
        if size > self._generation_bytes_max:
            return False
        if self._young_bytes + size > self._generation_bytes_max:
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
        """A lower bound on the bytes that the row caches may still use before they reach their shared limit."""
        self._by_group: dict[int, RowCache] = {}
        self._evicted: dict[bytes, Row | None] = {}
        """The last evicted rows. Freeing them together would stall the event loop, so they go as new rows arrive."""

    def begin(self, group: int) -> RowCache:
        """Create an empty row cache for the shard of a Paxos group, replacing that shard's previous cache."""
        cache = RowCache(self._bytes_max, self._count_growth, self._keep_evicted)
        self._by_group[group] = cache
        return cache

    def end(self, group: int) -> None:
        """Release the row cache of a replica that has been deleted."""
        del self._by_group[group]

    def _keep_evicted(self, rows: dict[bytes, Row | None]) -> None:
        self._evicted = rows

    def _count_growth(self, size: int) -> None:
        """Count the growth of a cache, and evict rows until the caches fit in their limit."""
        if self._evicted:
            # No row is smaller than its overhead, so this frees at least as much memory as has been added.
            for _ in range(min(len(self._evicted), size // ROW_OVERHEAD_BYTES + 1)):
                self._evicted.popitem()
        self._spare_bytes -= size
        while self._spare_bytes < 0:
            # Evictions are not reported, so the bound may be too low. The exact sum is computed only now.
            caches = self._by_group.values()
            self._spare_bytes = self._bytes_max - sum(cache.size_bytes for cache in caches)
            if self._spare_bytes < 0:
                largest = max(caches, key=lambda cache: cache.size_bytes)
                largest.age()
