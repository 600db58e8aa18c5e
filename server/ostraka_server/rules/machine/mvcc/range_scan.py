"""Executes range reads: filtering, sorting, paging and counting.

A `RangeScan` runs in steps that a `ScanBudget` limits, so that other calls can run in between. A page in key order
ends with its last row. Any other order must see the whole range, a filter may skip almost every row, and a count covers
the whole range.
"""

import heapq
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter, gt, itemgetter, lt
from typing import Any, Protocol

from sortedcontainers import SortedKeyList

from ostraka.v1.kv_pb2 import (
    BY_CREATE_REVISION,
    BY_KEY,
    BY_MOD_REVISION,
    BY_VALUE,
    BY_VERSION,
    DESCENDING,
    DESCENDING_TIES_ASCENDING,
    RangeRequest,
    SortTarget,
)
from ostraka_server.base.values import KEY, VALUE, Bounds, KeyFilter, Row
from ostraka_server.rules.commands.bounds import key_bounds
from ostraka_server.rules.commands.results import RangeResult
from ostraka_server.rules.machine.mvcc.budget import ScanBudget
from ostraka_server.rules.machine.mvcc.rows import Rows
from ostraka_server.rules.machine.mvcc.scan_limit import ScanLimit
from ostraka_server.rules.machine.mvcc.walk import WINDOW_KEYS_MAX, WINDOW_ROWS_MAX, Walk

ROW_ENCODING_BYTES = 40
"""An upper bound on the encoded size of a row with a lease, apart from its key and value, for revisions below 2**35.

It is part of the entry format. With the highest revisions, a response of 3 MiB by this estimate is still below 4 MiB.
"""

_NO_BOUND = (1 << 64) - 1

type Order = Callable[[Row], Any]

ORDERS: dict[SortTarget.ValueType, Callable[[Any], Any]] = {
    BY_KEY: lambda row: row.key,
    BY_VERSION: attrgetter("version", "key"),
    BY_CREATE_REVISION: attrgetter("create_revision", "key"),
    BY_MOD_REVISION: attrgetter("mod_revision", "key"),
    BY_VALUE: lambda row: (row.value, row.key),
}
"""Maps each sort target of a range read to its sort key function for a `Row` or `KeyValue`. Ties are ordered by key."""


class _Reversed:
    """A value that sorts in the opposite direction."""

    __slots__ = ("value",)

    def __init__(self, value: bytes) -> None:
        self.value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Reversed) and self.value == other.value

    def __hash__(self) -> int:
        return hash(self.value)

    def __lt__(self, other: _Reversed) -> bool:
        return self.value > other.value


_REVERSED_ORDERS: dict[SortTarget.ValueType, Callable[[Any], Any]] = {
    BY_VERSION: lambda row: (-row.version, row.key),
    BY_CREATE_REVISION: lambda row: (-row.create_revision, row.key),
    BY_MOD_REVISION: lambda row: (-row.mod_revision, row.key),
    BY_VALUE: lambda row: (_Reversed(row.value), row.key),
}


def order_of(request: RangeRequest) -> Callable[[Any], Any]:
    """Return the sort key function of a well-formed range read. The caller reverses it if the order is DESCENDING."""
    orders = _REVERSED_ORDERS if request.sort_order == DESCENDING_TIES_ASCENDING else ORDERS
    return orders[request.sort_target]


def response_bytes(row: Row) -> int:
    """Return an upper bound on the size of `row` in a response."""
    return len(row.key) + len(row.value) + ROW_ENCODING_BYTES


def _total_bytes(rows: Sequence[Row]) -> int:
    """Return the sum of `response_bytes`, without a call for each row."""
    key_bytes = sum(map(len, map(itemgetter(KEY), rows)))
    value_bytes = sum(map(len, map(itemgetter(VALUE), rows)))
    return key_bytes + value_bytes + ROW_ENCODING_BYTES * len(rows)


def needs_scan(request: RangeRequest) -> bool:
    """Return whether a sort order, a filter or the count may make the request scan more rows than it returns."""
    counts = bool(request.range_end) and not request.without_count
    is_filtered = _filter(request) is not None or request.HasField("key_filter")
    return counts or is_filtered or request.sort_target != BY_KEY


def read(rows: Rows, request: RangeRequest, bytes_max: int, limit: ScanLimit | None = None) -> RangeResult:
    """Execute a `RangeScan` in a single step, even if that scans the whole range."""
    found = RangeScan(request, bytes_max, limit).advance(rows, ScanBudget.unlimited())
    assert found is not None, "a scan with an unlimited budget must finish in one step"
    return found


class RangeScan:
    """A range read that is executed in several steps against one revision, so that it does not block the event loop.

    The result has at most `request.limit` rows and about `bytes_max` bytes. The first matching row is always returned,
    so that paging makes progress. `count` covers the whole range regardless of limit and filters, and is 0 with
    `without_count`.
    """

    def __init__(
        self, request: RangeRequest, bytes_max: int, limit: ScanLimit | None = None, *, uses_hints: bool = False
    ) -> None:
        """Set up a range read that is executed in steps.

        The request must already have been validated (`CommandSpec.check`). Its revision field is ignored. `limit` is
        charged only for the rows and keys that exist at the revision, so its use is the same on every replica.
        `uses_hints` applies `key_filter`, which an entry must not do, because older replicas ignore it.
        """
        self._request = request
        self._scan_limit = limit
        self._bounds = key_bounds(request.key, request.range_end)
        self._is_backwards = request.sort_target == BY_KEY and request.sort_order == DESCENDING
        self._key_count = 0  # The keys that were read or counted, including those that a filter has excluded.
        self._page = _page(request, bytes_max)
        self._only_counts = request.count_only
        """Whether the page needs no more rows, so that the rest of the range is only counted."""
        self._ends_at_limit = False
        """Whether the walk probably needs only as many keys as the limit. Any other walk starts with a large window."""
        if request.count_only:
            self._walk = self._counting_walk(self._bounds)
        else:
            values = request.sort_target == BY_VALUE or not request.keys_only
            key_filter = _key_filter(request) if uses_hints else None
            self._ends_at_limit = request.limit > 0 and request.sort_target == BY_KEY and key_filter is None
            # One further row shows whether there are more.
            keys = request.limit + 1 if self._ends_at_limit else WINDOW_ROWS_MAX
            self._walk = Walk(
                self._bounds, values=values, descending=self._is_backwards, keys=keys, key_filter=key_filter
            )

    def advance(self, rows: Rows, budget: ScanBudget) -> RangeResult | None:
        """Continue for as much work as `budget` allows. Return the result if it is complete, or else None.

        `rows` must show the same revision in every call. The last step may exceed the budget. Raises LimitExceeded if
        the scan's `limit` is exceeded.
        """
        while self._walk.rest is not None:
            if budget.is_spent:
                return None
            if self._only_counts:
                self._count(self._walk.count(rows, budget))
            else:
                self._add(self._walk.read(rows, budget))
            if self._scan_limit is not None:
                self._scan_limit.check()
        return self._result()

    def _add(self, found: Sequence[Row]) -> None:
        """Add scanned rows to the response. If it becomes full, begin to count the rest of the range."""
        matches = _filter(self._request)
        rejected = self._page.add(found if matches is None else list(filter(matches, found)))
        if rejected is not None:
            found = found[: found.index(rejected)]
        if self._scan_limit is not None:
            self._scan_limit.charge_rows(found)
        self._key_count += len(found)
        if rejected is not None:
            self._count_from(rejected.key)
            return

        # The next window would be twice as large as the last, even if the page lacks only one row.
        missing = self._request.limit + 1 - self._key_count
        if self._ends_at_limit and matches is None and 0 < missing <= len(found):
            self._walk.expect(2 * missing)

    def _count_from(self, key: bytes) -> None:
        """End the page before `key`, and only count the keys from there on, in the direction of the scan."""
        start, end = self._bounds
        rest = (start, key + b"\0") if self._is_backwards else (key, end)
        self._only_counts = True
        self._walk = self._counting_walk(rest)

    def _counting_walk(self, bounds: Bounds) -> Walk:
        """Return a walk that counts these keys, or one that has ended if the request wants no count."""
        return Walk(None if self._request.without_count else bounds, keys=WINDOW_KEYS_MAX)

    def _count(self, keys: int) -> None:
        self._key_count += keys
        if self._scan_limit is not None:
            self._scan_limit.charge_count(keys)

    def _result(self) -> RangeResult:
        request = self._request
        rows: Sequence[Row] = () if request.count_only else list(self._page)
        if request.keys_only and request.sort_target == BY_VALUE:
            rows = [row._replace(value=b"") for row in rows]
        return RangeResult(rows, self._page.more, 0 if request.without_count else self._key_count)


class _Page(Protocol):
    """Collects the rows of a response."""

    @property
    def more(self) -> bool:
        """Whether the range has more matching rows than fit in this page of the response."""

    def add(self, rows: Sequence[Row]) -> Row | None:
        """Offer rows in scan order. If that completes the page, return the first row that was not added."""

    def __iter__(self) -> Iterator[Row]: ...


def _page(request: RangeRequest, bytes_max: int) -> _Page:
    if request.sort_target == BY_KEY:
        return _FirstRows(request.limit, bytes_max)
    return _TopRows(order_of(request), request.limit, bytes_max, descending=request.sort_order == DESCENDING)


class _FirstRows:
    """Collects one page of a range read that is sorted by key, by keeping the first rows that fit."""

    def __init__(self, limit: int, bytes_max: int) -> None:
        self.more = False
        self._limit = limit
        self._bytes_left = bytes_max
        self._rows: list[Row] = []

    def add(self, rows: Sequence[Row]) -> Row | None:
        # Usually all rows fit that the limit allows, and need no checks of their own.
        allowed = rows[: self._limit - len(self._rows)] if self._limit else rows
        allowed_bytes = _total_bytes(allowed)
        if allowed_bytes <= self._bytes_left:
            self._bytes_left -= allowed_bytes
            self._rows += allowed
            rows = rows[len(allowed) :]

        for row in rows:
            self._bytes_left -= response_bytes(row)
            if self._rows and (len(self._rows) == self._limit or self._bytes_left < 0):
                self.more = True
                return row
            self._rows.append(row)
        return None

    def __iter__(self) -> Iterator[Row]:
        return iter(self._rows)


class _TopRows:
    """Collects one page of a range read that is not sorted by key, by keeping the top rows of the whole range."""

    def __init__(self, order: Order, limit: int, bytes_max: int, *, descending: bool) -> None:
        self._order = order
        self._limit = limit
        self._bytes_max = bytes_max
        self._descending = descending
        self._rows = SortedKeyList(key=order)
        self._size = 0
        self._cutoff: Any = None
        """The rank of the best row that has dropped out of the page, or None if all rows have fit."""

    @property
    def more(self) -> bool:
        return self._cutoff is not None

    def add(self, rows: Sequence[Row]) -> None:
        if self._limit:
            # Only the best rows can enter the page, and one further row shows that there are more.
            best = heapq.nlargest if self._descending else heapq.nsmallest
            rows = best(self._limit + 1, rows, key=self._order)
        if self._cutoff is not None:  # A row beyond it is skipped even if it would fit, because a page has no gaps.
            is_better = gt if self._descending else lt
            rows = [row for row in rows if is_better(self._order(row), self._cutoff)]

        self._rows.update(rows)
        self._size += _total_bytes(rows)
        while len(self._rows) > 1 and self._is_overfull():
            dropped = self._rows.pop(0 if self._descending else -1)
            self._size -= response_bytes(dropped)
            self._cutoff = self._order(dropped)

    def _is_overfull(self) -> bool:
        return self._size > self._bytes_max or 0 < self._limit < len(self._rows)

    def __iter__(self) -> Iterator[Row]:
        rows: Iterator[Row] = self._rows.islice(reverse=self._descending)
        return rows


def _key_filter(request: RangeRequest) -> KeyFilter | None:
    """Return the request's filter of keys, unless it selects all keys or the skipped ones would have to be counted."""
    hint = request.key_filter
    return KeyFilter(hint.suffix, hint.offset, hint.below) if hint.suffix and request.without_count else None


def _filter(request: RangeRequest) -> Callable[[Row], bool] | None:
    """Return a predicate for the request's revision filters, or None if it has none."""
    mod_min = request.min_mod_revision
    mod_max = request.max_mod_revision or _NO_BOUND
    create_min = request.min_create_revision
    create_max = request.max_create_revision or _NO_BOUND
    if not mod_min and not create_min and mod_max == create_max == _NO_BOUND:
        return None
    return lambda row: mod_min <= row.mod_revision <= mod_max and create_min <= row.create_revision <= create_max
