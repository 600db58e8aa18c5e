"""Range reads: which rows of a state a RangeRequest asks for, in which order, and how many there are.

A page in the order of keys, up or down, stops where it ends, and is had at once. Every other order has to see all of
the range; filters may let nearly nothing through; a count is of all that is there. These are a `RangeScan`: it is
carried out in steps, each within a `ScanBudget`, so that other calls have their turn in between.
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
    RangeRequest,
    SortTarget,
)
from ostraka_server.machine.results import RangeResult
from ostraka_server.machine.rows import Rows, span
from ostraka_server.values import Row

MESSAGE_BYTES = 40
"""What a row takes in a message beside key and value, at most."""

ROW_COST = 64
"""What a row takes of a budget, whose unit is a key that the store counts: a row comes to Python, which takes some 4 us
against 0.1, and its bytes are checked."""

_BYTES_COST_BITS = 6
"""A unit for each 64 bytes of a row: 1 MiB is read and checked in about a millisecond."""

_UNLIMITED = 1 << 48
"""Rows: more than there can be."""

_NO_BOUND = (1 << 64) - 1

_COUNTED_AT_ONCE = 1 << 16
"""Keys, about: they take some 10 ms."""

Order = Callable[[Row], Any]

ORDERS: dict[SortTarget.ValueType, Callable[[Any], Any]] = {
    BY_KEY: lambda row: row.key,
    BY_VERSION: lambda row: (row.version, row.key),
    BY_CREATE_REVISION: lambda row: (row.create_revision, row.key),
    BY_MOD_REVISION: lambda row: (row.mod_revision, row.key),
    BY_VALUE: lambda row: (row.value, row.key),
}
"""Of rows, and of keys in answers. Those that are equal in what they are sorted by follow one another by key.
Descending is ascending reversed."""


def answer_bytes(row: Row) -> int:
    """What `row` takes in an answer, at most."""
    return len(row[0]) + len(row[1]) + MESSAGE_BYTES


class BudgetExceeded(Exception):
    """What was asked for would have to look at more than the budget allows."""


class ScanBudget:
    """How much a read may look at before something else has its turn: so many rows of ordinary size."""

    __slots__ = ("left",)

    def __init__(self, rows: int) -> None:
        self.left = rows * ROW_COST
        """Below 0 it is spent. Rows and counts add up, so that it does not matter in which pieces they came."""

    @property
    def is_spent(self) -> bool:
        return self.left < 0

    def charge_row(self, row: Row) -> None:
        """A row was read."""
        self.left -= ROW_COST + (len(row[0]) + len(row[1]) >> _BYTES_COST_BITS)

    def charge_count(self, keys: int) -> None:
        """So many keys were counted."""
        self.left -= keys

    def within(self, rows: Iterator[Row]) -> Iterator[Row]:
        """The same rows, each charged. Raises BudgetExceeded once it is spent."""
        for row in rows:
            self.charge_row(row)
            if self.is_spent:
                raise BudgetExceeded
            yield row


def needs_scan(request: RangeRequest) -> bool:
    """Whether it may have to see more of its range than it answers: for another order, a filter, or the count."""
    counts = bool(request.range_end) and not request.without_count
    return counts or request.sort_target != BY_KEY or _filter(request) is not None


def read(rows: Rows, request: RangeRequest, bytes_max: int) -> RangeResult:
    """The rows that `request` asks for, about `bytes_max` bytes of them at most, but always one if there is one: so
    that a caller who pages gets on. The request is well-formed (`refuse_shape`); which state is read is not looked at.

    `count` is of the whole range, whatever limit and filters; 0 where the request is `without_count`. All is done at
    once, a scan of the whole range included."""
    if request.count_only or needs_scan(request):
        found = RangeScan(request, bytes_max).advance(rows, ScanBudget(_UNLIMITED))
        assert found is not None, "the budget is never spent"
        return found
    start, end = span(request.key, request.range_end)
    backwards = request.sort_order == DESCENDING
    with rows.scan(start, end, values=not request.keys_only, descending=backwards) as each:
        page, more = _first_page(each, request.limit, bytes_max)
    return RangeResult(page, more, 0 if request.without_count else len(page))


def _first_page(found: Iterable[Row], limit: int, bytes_max: int) -> tuple[list[Row], bool]:
    """The first rows as they come, and whether there are more. What `_FirstRows` does, without a call for each row."""
    rows: list[Row] = []
    size = 0
    for row in found:
        size += len(row[0]) + len(row[1]) + MESSAGE_BYTES  # `answer_bytes`, whose call would cost more than the rest
        if rows and (len(rows) == limit or size > bytes_max):
            return rows, True
        rows.append(row)
    return rows, False


class RangeScan:
    """A read of one state. Holds no more rows than it answers: `limit` of them, of about `bytes_max` bytes, but always
    one if there is one, so that a caller who pages gets on."""

    def __init__(self, request: RangeRequest, bytes_max: int) -> None:
        """The request is well-formed (`refuse_shape`); which state is read is not looked at."""
        self._request = request
        self._rest: tuple[bytes, bytes | None] | None = span(request.key, request.range_end)
        """What was neither looked at nor counted yet."""
        self._seen = 0
        self._page = _page(request, bytes_max)
        self._is_complete = request.count_only

    def advance(self, rows: Rows, budget: ScanBudget) -> RangeResult | None:
        """Look at as much as the budget allows; the result, once all was seen that has to be. `rows` are those of the
        same state each time. The last step may exceed the budget."""
        while not budget.is_spent:
            if not self._is_complete:
                self._look(rows, budget)
            elif self._rest is not None and not self._request.without_count:
                self._count(rows, budget)
            else:
                return self._result()
        return None

    def _look(self, rows: Rows, budget: ScanBudget) -> None:
        """Until the page is complete, or the budget is spent."""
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
        """A part of what was not looked at: about as many keys as the budget allows."""
        assert self._rest is not None
        start, end = self._rest
        milestone = rows.milestone(start, end, min(budget.left + 1, _COUNTED_AT_ONCE))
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
    """The rows of an answer."""

    @property
    def more(self) -> bool:
        """Whether rows were left out after the last one."""

    def add(self, row: Row) -> bool:
        """A row in the order of the scan; whether another may still be wanted. One that gets False is not in it."""

    def __iter__(self) -> Iterator[Row]: ...


def _page(request: RangeRequest, bytes_max: int) -> _Page:
    if request.sort_target == BY_KEY:
        return _FirstRows(request.limit, bytes_max)
    backwards = request.sort_order == DESCENDING
    return _BestRows(ORDERS[request.sort_target], request.limit, bytes_max, descending=backwards)


class _FirstRows:
    """The first rows as they come."""

    def __init__(self, limit: int, bytes_max: int) -> None:
        self.more = False
        self._limit, self._bytes_left = limit, bytes_max
        self._rows: list[Row] = []

    def add(self, row: Row) -> bool:
        self._bytes_left -= answer_bytes(row)
        if self._rows and (len(self._rows) == self._limit or self._bytes_left < 0):
            self.more = True
            return False
        self._rows.append(row)
        return True

    def __iter__(self) -> Iterator[Row]:
        return iter(self._rows)


class _BestRows:
    """The first rows by an order."""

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
            return True  # left out even if it is small enough for the bytes that are left: a page has no gaps
        rows.add(row)
        self._size += answer_bytes(row)
        while len(rows) > 1 and (self._size > self._bytes_max or len(rows) > self._limit > 0):
            dropped = rows.pop(0 if self._descending else -1)
            self._size -= answer_bytes(dropped)
            self._cut = self._order(dropped)
        return True

    def __iter__(self) -> Iterator[Row]:
        return reversed(self._rows) if self._descending else iter(self._rows)


def _filter(request: RangeRequest) -> Callable[[Row], bool] | None:
    """Which rows the request asks for, by their revisions; None where that is all."""
    mod_min, mod_max = request.min_mod_revision, request.max_mod_revision or _NO_BOUND
    create_min, create_max = request.min_create_revision, request.max_create_revision or _NO_BOUND
    if not mod_min and not create_min and mod_max == create_max == _NO_BOUND:
        return None
    return lambda row: mod_min <= row.mod_revision <= mod_max and create_min <= row.create_revision <= create_max
