"""An in-memory layer of changes that are not in the checkpoint yet, including the rows that they replaced."""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence

from sortedcontainers import SortedList

from ostraka_server.base.values import END, KEY, LEASE, MOD, ORDER_KEY, KeyFilter, PastFields, Row, row_of
from ostraka_server.rules.machine.mvcc.rows import UNKNOWN, Unknown

ROW_OVERHEAD_BYTES = 400
"""The estimated memory of one changed row in bytes, apart from its key and value: Python objects and container entries.
"""

PAST_OVERHEAD_BYTES = 300
"""The memory of a replaced row apart from its value. Its key is shared with the current row."""

INDEXED_PER_STEP = 2048
"""The number of keys and old versions that one step of a read adds to an overlay's indexes."""


class Overlay:
    """A shard's recent changes that are not on disk yet: rows by key, with None marking a deleted key.

    The sort order and the history index are built lazily by the reads that need them, so writes do not pay for them.
    A put keeps the row that it replaces at the cost of one tuple and one append.
    """

    def __init__(self, *, keeps_leases: bool = True) -> None:
        self.keeps_leases = keeps_leases
        """Whether a row that ends keeps its lease id, which it does from feature level 10 on."""
        self.rows: dict[bytes, Row | None] = {}
        self.rows_bytes = 0
        """Estimated memory of `rows`."""
        self.large_deletes = 0
        """The number of keys that large deletes have removed. Their old versions may have the value `STORED`."""
        self.large_delete_bytes = 0
        """The part of `size_bytes` that these keys have added. `Layers.delete_unread` updates both numbers."""
        self.orders: dict[int, bytes] = {}
        """The encoded order of the writes, by revision. Each is also stored as an old version (`write_order.py`)."""
        self._past: list[PastFields] = []  # Ordered by the revision at which they ended.
        self._past_bytes = 0
        self._new: set[bytes] = set()  # The keys that do not exist in the layers below.

        # The indexes, which reads build on demand.
        self._sorted: SortedList = SortedList()
        self._unsorted: list[bytes] = []  # The keys of `rows` that are not in `_sorted` yet.
        self._past_of: defaultdict[bytes, list[PastFields]] = defaultdict(list)  # The items of `_past` by key.
        self._indexed = 0  # The number of items of `_past` that are in `_past_of`.
        self._backlog = 0  # The number of keys and old versions that `index_some` has left.

    @property
    def size_bytes(self) -> int:
        """The estimated memory of the current and the replaced rows."""
        return self.rows_bytes + self._past_bytes

    def put(self, row: Row, prev: Row | None) -> None:
        """Store a row. `prev` is the key's previous row in any layer, which ends at the new row's revision."""
        key = row.key
        revision = row.mod_revision
        size = len(row.value)
        if key not in self.rows:
            self._unsorted.append(key)
            size += ROW_OVERHEAD_BYTES + len(key)
            if prev is None:
                self._new.add(key)
        elif prev is not None:
            size -= len(prev.value)
        self.rows_bytes += size
        self.rows[key] = row
        if prev is not None:
            # An old version is the row followed by its end revision. Below feature level 10, its lease id is 0.
            self._past.append((*prev, revision) if self.keeps_leases else (*prev[:LEASE], 0, revision))
            self._past_bytes += PAST_OVERHEAD_BYTES + len(prev.value)

    def set_order(self, revision: int, order: bytes) -> None:
        """Store the encoded order of the writes of the latest revision."""
        self.orders[revision] = order
        # The order is the value of a version that is created, written and ended at `revision`. Its version number is 1,
        # and its lease id is 0.
        self._past.append((ORDER_KEY, order, revision, revision, 1, 0, revision))
        self._past_bytes += PAST_OVERHEAD_BYTES + len(order)

    def put_many(
        self, keys: Sequence[bytes], values: Sequence[bytes], revision: int, below: Callable[[bytes], Row | None]
    ) -> list[Row]:
        """Put the keys at consecutive revisions after `revision`, and return their rows.

        `below` looks up a key that this overlay does not know. Nearly all writes take this path, so `row_put` and `put`
        are inlined.
        """
        known = self.rows
        put = []
        rows_bytes = 0
        past_bytes = 0
        for key, value in zip(keys, values, strict=True):
            revision += 1
            prev = known.get(key, UNKNOWN)
            if prev is UNKNOWN:
                prev = below(key)
                self._unsorted.append(key)
                rows_bytes += ROW_OVERHEAD_BYTES + len(key)
                if prev is None:
                    self._new.add(key)
            elif prev is not None:
                rows_bytes -= len(prev.value)

            if prev is None:
                row = row_of((key, value, revision, revision, 1, 0))  # This is version 1, without a lease.
            else:
                row = row_of((key, value, prev.create_revision, revision, prev.version + 1, 0))
                self._past.append((*prev, revision) if self.keeps_leases else (*prev[:LEASE], 0, revision))
                past_bytes += PAST_OVERHEAD_BYTES + len(prev.value)
            known[key] = row
            put.append(row)
            rows_bytes += len(value)
        self.rows_bytes += rows_bytes
        self._past_bytes += past_bytes
        return put

    def delete(self, rows: Sequence[tuple[bytes, bytes, int, int, int, int]], revision: int) -> None:
        """Store tombstones for distinct keys, whose current `rows` end at `revision`. A row may be a plain tuple."""
        known = self.rows
        rows_bytes = 0
        past_bytes = 0
        for key, value, created, modified, version, lease in rows:
            if key in known:
                rows_bytes -= len(value)
            else:
                self._unsorted.append(key)
                rows_bytes += ROW_OVERHEAD_BYTES + len(key)
            known[key] = None
            self._past.append((key, value, created, modified, version, lease if self.keeps_leases else 0, revision))
            past_bytes += PAST_OVERHEAD_BYTES + len(value)
        self.rows_bytes += rows_bytes
        self._past_bytes += past_bytes

    def past(self, revision: int) -> Sequence[PastFields]:
        """Return the old row versions that were replaced or deleted after `revision`, oldest first."""
        first = bisect_right(self._past, revision, key=lambda past: past[END])
        return self._past[first:] if first else self._past

    def versions(self, key: bytes, after: int, through: int) -> tuple[Row | None, Sequence[PastFields]]:
        """Return the row and the old versions of `key` that were written or ended in `(after, through]`."""
        row = self.rows[key]
        if row is not None and not after < row.mod_revision <= through:
            row = None

        ended = self._ended(key)
        first = bisect_right(ended, after, key=lambda past: past[END])
        last = bisect_right(ended, through, key=lambda past: past[MOD])
        return row, ended[first:last]

    def oldest(self, key: bytes) -> PastFields:
        """Return the first old version of `key`, which is the only one that can have the value `STORED`."""
        return self._ended(key)[0]

    def at(self, key: bytes, revision: int) -> Row | Unknown | None:
        """Return the row of `key` at `revision`, or None if the key did not exist then.

        The result is UNKNOWN if this overlay does not determine it, so that the layers below must be consulted.
        """
        row = self.rows.get(key, UNKNOWN)
        if row is UNKNOWN or (row is not None and row.mod_revision <= revision):
            return row

        ended = self._ended(key)
        written_by_then = bisect_right(ended, revision, key=lambda past: past[MOD])
        if not written_by_then:
            return UNKNOWN
        last = ended[written_by_then - 1]
        return row_of(last[:END]) if revision < last[END] else None

    def scan(
        self,
        start: bytes,
        end: bytes | None,
        revision: int | None = None,
        *,
        descending: bool = False,
        key_filter: KeyFilter | None = None,
    ) -> Iterator[tuple[bytes, Row | None]]:
        """Yield (key, row) for the changed keys in `[start, end)`, now or at `revision`.

        The row is None for a deleted key. A key is skipped if only the lower layers know its row at that revision.
        """
        rows = self.rows
        all_keys = self.keys(start, end, descending)
        keys = all_keys if key_filter is None else key_filter.select(all_keys)
        if revision is None:
            return ((key, rows[key]) for key in keys)
        known = ((key, self.at(key, revision)) for key in keys)
        return ((key, row) for key, row in known if row is not UNKNOWN)

    def added(self, start: bytes, end: bytes | None, revision: int | None = None) -> int:
        """Return the number of keys in `[start, end)` that this overlay creates, minus the number that it deletes."""
        # If this overlay knows a key at a revision, the lower layers have it at that revision if they have it at all.
        added = 0
        for key, row in self.scan(start, end, revision):
            if key in self._new:
                if row is not None:
                    added += 1
            elif row is None:
                added -= 1
        return added

    def keys(self, start: bytes, end: bytes | None, descending: bool = False) -> Iterator[bytes]:
        """Return an iterator over the changed keys in `[start, end)`. A write invalidates it."""
        if self._unsorted:
            self._sort(len(self._unsorted))
        keys: Iterator[bytes] = self._sorted.irange(start, end, inclusive=(True, False), reverse=descending)
        return keys

    def index_some(self) -> bool:
        """Take one step of building the indexes, so that no read has to build them whole. Return True when done.

        A step also covers the writes since the previous one, so that the steps end under any load.
        """
        unindexed = len(self._unsorted) + len(self._past) - self._indexed
        # During a series of steps, any item beyond the previous backlog was written since the previous step.
        newly_written = max(0, unindexed - self._backlog) if self._backlog else 0
        budget = min(unindexed, INDEXED_PER_STEP + newly_written)
        self._backlog = unindexed - budget

        # The budget is spent on the keys first, and then on the old versions.
        key_count = min(budget, len(self._unsorted))
        if key_count:
            self._sort(key_count)
        self._index_past(self._indexed + budget - key_count)
        return not self._backlog

    def _sort(self, key_count: int) -> None:
        self._sorted.update(self._unsorted[-key_count:])
        del self._unsorted[-key_count:]

    def _index_past(self, end: int) -> None:
        for past in self._past[self._indexed : end]:
            self._past_of[past[KEY]].append(past)
        self._indexed = end

    def _ended(self, key: bytes) -> Sequence[PastFields]:
        """Return the old versions of `key` that this overlay has replaced or deleted, oldest first."""
        if self._indexed < len(self._past):
            self._index_past(len(self._past))
        return self._past_of.get(key, ())
