"""Executes range reads: filtering, sorting, paging and counting.

A page in key order, ascending or descending, reads only the rows that it returns and takes a single step. Any other
order must see the whole range, a filter may skip almost every row, and a count covers the whole range. Such reads use a
`RangeScan`, which runs in steps limited by a `ScanBudget` so that other calls can run in between.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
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
from ostraka_server.commands.bounds import key_bounds
from ostraka_server.commands.results import RangeResult
from ostraka_server.machine.mvcc.rows import Rows
from ostraka_server.values import Row

MESSAGE_BYTES = 40
"""An upper bound on the encoded size of a row with a lease, apart from its key and value, for revisions below 2**35.

It is part of the entry format. With the highest revisions, a response of 3 MiB by this estimate is still below 4 MiB.
"""

ROW_COST = 64
"""The cost that a range scan is charged for reading one row, where counting one key costs 1.

Loading a row into Python and verifying it takes about 4 us, and counting a key about 0.1 us.
"""

_BYTES_COST_BITS = 6
"""The shift that converts a row's size to extra scan cost: 1 per 64 bytes, as reading 1 MiB takes about 1 ms."""

_UNLIMITED = 1 << 48
"""A number of rows that exceeds any range, for scans that must run to completion in one step."""

_NO_BOUND = (1 << 64) - 1

_COUNTED_PER_QUERY = 1 << 16
"""The approximate number of keys to count in one query, which takes about 10 ms."""

Order = Callable[[Row], Any]

ORDERS: dict[SortTarget.ValueType, Callable[[Any], Any]] = {
    BY_KEY: lambda row: row.key,
    BY_VERSION: lambda row: (row.version, row.key),
    BY_CREATE_REVISION: lambda row: (row.create_revision, row.key),
    BY_MOD_REVISION: lambda row: (row.mod_revision, row.key),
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
    return (_REVERSED_ORDERS if request.sort_order == DESCENDING_TIES_ASCENDING else ORDERS)[request.sort_target]


def response_bytes(row: Row) -> int:
    """Return an upper bound on the size of `row` in a response."""
    return len(row[0]) + len(row[1]) + MESSAGE_BYTES


class BudgetExceeded(Exception):
    """A read would have to scan more than its budget allows."""


class ScanBudget:
    """Limits how many rows a range scan may read in one step, so that it does not block the event loop."""

    __slots__ = ("left",)

    def __init__(self, rows: int) -> None:
        self.left = rows * ROW_COST
        """The work that the scan may still do, where counting a key costs 1 and reading a row `ROW_COST`.

        Negative if exceeded.
        """

    @property
    def is_spent(self) -> bool:
        return self.left < 0

    def charge_row(self, row: Row) -> None:
        """Subtract the cost of reading one row, which grows with its size, from the scan's budget."""
        self.left -= ROW_COST + (len(row[0]) + len(row[1]) >> _BYTES_COST_BITS)

    def charge_rows(self, rows: int) -> None:
        """Subtract the cost of reading `rows` short rows from the scan's budget."""
        self.left -= rows * ROW_COST

    def charge_count(self, keys: int) -> None:
        """Subtract the cost of counting `keys` keys from the scan's budget."""
        self.left -= keys

    def within(self, rows: Iterator[Row]) -> Iterator[Row]:
        """Yield `rows`, subtracting the cost of each from the scan's budget.

        Raises BudgetExceeded when the budget is spent.
        """
        for row in rows:
            self.charge_row(row)
            if self.is_spent:
                raise BudgetExceeded
            yield row


def needs_scan(request: RangeRequest) -> bool:
    """Return whether a sort order, a filter or the count may make the request scan more rows than it returns."""
    counts = bool(request.range_end) and not request.without_count
    return counts or request.sort_target != BY_KEY or _filter(request) is not None


def read(rows: Rows, request: RangeRequest, bytes_max: int) -> RangeResult:
    """Execute a range read in a single step, even if that scans the whole range.

    The result is limited to about `bytes_max` bytes. It always has the first matching row, so paging makes progress.
    `count` covers the whole range regardless of limit and filters, and is 0 with `without_count`. The request must be
    well-formed (`CommandSpec.check`). Its revision is ignored, because `rows` determines the state.
    """
    if request.count_only or needs_scan(request):
        found = RangeScan(request, bytes_max).advance(rows, ScanBudget(_UNLIMITED))
        assert found is not None, "a scan with an unlimited budget must finish in one step"
        return found
    start, end = key_bounds(request.key, request.range_end)
    backwards = request.sort_order == DESCENDING
    with rows.scan(start, end, values=not request.keys_only, descending=backwards) as each:
        page, more = _first_page(each, request.limit, bytes_max)
    return RangeResult(page, more, 0 if request.without_count else len(page))


def _first_page(found: Iterable[Row], limit: int, bytes_max: int) -> tuple[list[Row], bool]:
    """Return the first rows of `found` that fit `limit` and `bytes_max`, and whether more rows follow."""
    rows: list[Row] = []
    size = 0
    for row in found:
        size += len(row[0]) + len(row[1]) + MESSAGE_BYTES  # `response_bytes` is inlined for speed.
        if rows and (len(rows) == limit or size > bytes_max):
            return rows, True
        rows.append(row)
    return rows, False


class RangeScan:
    """A range read that is executed in several steps against one revision, so that it does not block the event loop.

    It holds only the rows that it will return: at most `limit` rows and about `bytes_max` bytes. The first matching
    row is always returned, so that paging makes progress.
    """

    def __init__(self, request: RangeRequest, bytes_max: int) -> None:
        """Set up a range read that is executed in steps.

        The request must already have been validated (`CommandSpec.check`). Its revision field is ignored.
        """
        self._request = request
        self._rest: tuple[bytes, bytes | None] | None = key_bounds(request.key, request.range_end)
        """The part of the range that has been neither scanned nor counted."""
        self._seen = 0
        self._page = _page(request, bytes_max)
        self._is_complete = request.count_only

    def advance(self, rows: Rows, budget: ScanBudget) -> RangeResult | None:
        """Continue the range read for as much work as `budget` allows. Return its result if it is complete, or else
        None.

        `rows` must show the same revision in every call. The last step may exceed the budget.
        """
        while not budget.is_spent:
            if not self._is_complete:
                self._read_rows(rows, budget)
            elif self._rest is not None and not self._request.without_count:
                self._count(rows, budget)
            else:
                return self._result()
        return None

    def _read_rows(self, rows: Rows, budget: ScanBudget) -> None:
        """Add scanned rows to the response until the response is full, the range ends or `budget` is spent."""
        assert self._rest is not None
        (start, end), request, page = self._rest, self._request, self._page
        wanted = _filter(request)
        backwards = request.sort_target == BY_KEY and request.sort_order == DESCENDING
        values = request.sort_target == BY_VALUE or not request.keys_only
        with rows.scan(start, end, values=values, descending=backwards) as found:
            for row in found:
                if (wanted is None or wanted(row)) and not page.add(row):
                    self._is_complete = True
                    self._rest = (start, row.key + b"\0") if backwards else (row.key, end)
                    return
                self._seen += 1
                budget.charge_row(row)
                if budget.is_spent:
                    self._rest = (start, row.key) if backwards else (row.key + b"\0", end)
                    return
        self._is_complete, self._rest = True, None

    def _count(self, rows: Rows, budget: ScanBudget) -> None:
        """Count the keys in the part of the range that has not been scanned, as far as `budget` allows."""
        assert self._rest is not None
        start, end = self._rest
        milestone = rows.milestone(start, end, min(budget.left + 1, _COUNTED_PER_QUERY))
        count = rows.count(start, end if milestone is None else milestone)
        self._seen += count
        budget.charge_count(count)
        self._rest = None if milestone is None else (milestone, end)

    def _result(self) -> RangeResult:
        request = self._request
        rows: Sequence[Row] = () if request.count_only else list(self._page)
        if request.keys_only and request.sort_target == BY_VALUE:
            rows = [row._replace(value=b"") for row in rows]
        return RangeResult(rows, self._page.more, 0 if request.without_count else self._seen)


class _Page(Protocol):
    """Collects the rows of a response."""

    @property
    def more(self) -> bool:
        """Whether the range has more matching rows than fit in this page of the response."""

    def add(self, row: Row) -> bool:
        """Offer a row in scan order. Return False if the page is complete, in which case the row was not added."""

    def __iter__(self) -> Iterator[Row]: ...


def _page(request: RangeRequest, bytes_max: int) -> _Page:
    if request.sort_target == BY_KEY:
        return _FirstRows(request.limit, bytes_max)
    backwards = request.sort_order == DESCENDING
    return _TopRows(order_of(request), request.limit, bytes_max, descending=backwards)


class _FirstRows:
    """Collects one page of a range read that is sorted by key, by keeping the first rows that fit."""

    def __init__(self, limit: int, bytes_max: int) -> None:
        self.more = False
        self._limit, self._bytes_left = limit, bytes_max
        self._rows: list[Row] = []

    def add(self, row: Row) -> bool:
        self._bytes_left -= response_bytes(row)
        if self._rows and (len(self._rows) == self._limit or self._bytes_left < 0):
            self.more = True
            return False
        self._rows.append(row)
        return True

    def __iter__(self) -> Iterator[Row]:
        return iter(self._rows)


class _TopRows:
    """Collects one page of a range read that is not sorted by key, by keeping the top rows of the whole range."""

    def __init__(self, order: Order, limit: int, bytes_max: int, *, descending: bool) -> None:
        self._order, self._limit, self._bytes_max, self._descending = order, limit, bytes_max, descending
        self._rows = SortedKeyList(key=order)
        self._size = 0
        self._cut: Any = None

    @property
    def more(self) -> bool:
        return self._cut is not None

    def add(self, row: Row) -> bool:
        rank, cut, rows = self._order(row), self._cut, self._rows
        if cut is not None and (rank < cut if self._descending else rank > cut):
            return True  # Skip the row even if it would fit, because a page must have no gaps.
        rows.add(row)
        self._size += response_bytes(row)
        while len(rows) > 1 and (self._size > self._bytes_max or len(rows) > self._limit > 0):
            dropped = rows.pop(0 if self._descending else -1)
            self._size -= response_bytes(dropped)
            self._cut = self._order(dropped)
        return True

    def __iter__(self) -> Iterator[Row]:
        return reversed(self._rows) if self._descending else iter(self._rows)


def _filter(request: RangeRequest) -> Callable[[Row], bool] | None:
    """Return a predicate for the request's revision filters, or None if it has none."""
    mod_min, mod_max = request.min_mod_revision, request.max_mod_revision or _NO_BOUND
    create_min, create_max = request.min_create_revision, request.max_create_revision or _NO_BOUND
    if not mod_min and not create_min and mod_max == create_max == _NO_BOUND:
        return None
    return lambda row: mod_min <= row.mod_revision <= mod_max and create_min <= row.create_revision <= create_max
