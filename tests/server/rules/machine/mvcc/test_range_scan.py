"""The rows and order of a RangeRequest's result, compared with a model that sorts all rows and truncates them."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ostraka.v1.kv_pb2 import (
    ASCENDING,
    BY_CREATE_REVISION,
    BY_KEY,
    BY_MOD_REVISION,
    BY_VALUE,
    BY_VERSION,
    DESCENDING,
    ORDER_UNSPECIFIED,
    RangeRequest,
    SortOrder,
    SortTarget,
)
from ostraka_server.base.values import Row, Window
from ostraka_server.rules.commands.results import RangeResult
from ostraka_server.rules.machine import RangeScan, Rows, ScanBudget, read
from ostraka_server.rules.machine.mvcc.range_scan import response_bytes
from tests.server.rules.machine.bases import DictBase, apply, empty, flush, window_of
from tests.server.rules.machine.commands import delete, entry, put

TARGETS = {
    BY_KEY: "key",
    BY_VERSION: "version",
    BY_CREATE_REVISION: "create_revision",
    BY_MOD_REVISION: "mod_revision",
    BY_VALUE: "value",
}
ROWS = st.dictionaries(
    st.binary(min_size=1, max_size=2),
    st.tuples(st.binary(max_size=60), st.integers(1, 9), st.integers(1, 9), st.integers(1, 3)),
    max_size=12,
).map(lambda rows: [Row(key, *rows[key]) for key in sorted(rows)])
REQUESTS = st.builds(
    RangeRequest,
    key=st.binary(min_size=1, max_size=2),
    range_end=st.sampled_from([b"", b"\0", b"\xff"]),
    limit=st.integers(0, 4),
    keys_only=st.booleans(),
    without_count=st.booleans(),
    sort_order=st.sampled_from([ORDER_UNSPECIFIED, ASCENDING, DESCENDING]),
    sort_target=st.sampled_from(sorted(TARGETS)),
    min_mod_revision=st.integers(0, 9),
    max_mod_revision=st.integers(0, 9),
    min_create_revision=st.integers(0, 9),
    max_create_revision=st.integers(0, 9),
)


class ListOfRows:
    """The simplest implementation of `Rows`."""

    def __init__(self, rows: Sequence[Row]) -> None:
        self._rows = rows
        self.rows_read = 0
        self.windows = 0

    def get(self, key: bytes) -> Row | None:
        return next((row for row in self._rows if row.key == key), None)

    @contextmanager
    def scan(
        self, start: bytes, end: bytes | None, *, values: bool, descending: bool = False
    ) -> Iterator[Iterator[Row]]:
        yield self._read(start, end, values=values, descending=descending)

    def count(self, start: bytes, end: bytes | None) -> int:
        return sum(row.key >= start and (end is None or row.key < end) for row in self._rows)

    def now(self):
        return 0.0

    def window(
        self, start: bytes, end: bytes | None, keys_max: int, bytes_max: int, *, values: bool, descending: bool
    ) -> Window:
        self.windows += 1
        inside = [row.key for row in self._rows if row.key >= start and (end is None or row.key < end)]
        return window_of(inside, keys_max, descending=descending)

    def _read(self, start: bytes, end: bytes | None, *, values: bool, descending: bool) -> Iterator[Row]:
        for row in reversed(self._rows) if descending else self._rows:
            if row.key >= start and (end is None or row.key < end):
                self.rows_read += 1
                yield row if values else row._replace(value=b"")


def in_range(rows: Sequence[Row], request: RangeRequest) -> list[Row]:
    if not request.range_end:
        return [row for row in rows if row.key == request.key]
    return [
        row for row in rows if row.key >= request.key and (request.range_end == b"\0" or row.key < request.range_end)
    ]


def all_matching(rows: Sequence[Row], request: RangeRequest) -> list[Row]:
    """Return all rows that the request would get without a row limit or a byte limit."""
    found = [
        row
        for row in in_range(rows, request)
        if row.mod_revision >= request.min_mod_revision
        and row.create_revision >= request.min_create_revision
        and (request.max_mod_revision == 0 or row.mod_revision <= request.max_mod_revision)
        and (request.max_create_revision == 0 or row.create_revision <= request.max_create_revision)
    ]
    found.sort(
        key=lambda row: (getattr(row, TARGETS[request.sort_target]), row.key), reverse=request.sort_order == DESCENDING
    )
    return [row._replace(value=b"") for row in found] if request.keys_only else found


@given(ROWS, REQUESTS)
def test_page_is_a_prefix_of_all_sorted_rows(rows: list[Row], request: RangeRequest) -> None:
    everything = all_matching(rows, request)
    found = read(ListOfRows(rows), request, 1 << 20)
    assert found.rows == everything[: request.limit or None]
    assert found.more == (len(found.rows) < len(everything))
    assert found.count == (0 if request.without_count else len(in_range(rows, request)))


@given(ROWS, REQUESTS, st.integers(0, 400))
def test_a_page_ends_before_the_row_that_would_not_fit_it(
    rows: list[Row], request: RangeRequest, bytes_max: int
) -> None:
    request.keys_only = False
    everything = all_matching(rows, request)
    found = read(ListOfRows(rows), request, bytes_max)
    fits = [n for n in range(len(everything) + 1) if sum(map(response_bytes, everything[:n])) <= bytes_max]
    expected = min(max(1, fits[-1]), request.limit or len(everything), len(everything))
    assert found.rows == everything[:expected]
    assert found.more == (expected < len(everything))


@pytest.mark.parametrize("without_count", [False, True])
def test_count_only_counts_and_returns_nothing(*, without_count: bool) -> None:
    rows = ListOfRows([Row(b"%d" % n, b"", n, n, 1) for n in range(1, 6)])
    request = RangeRequest(key=b"1", range_end=b"\0", count_only=True, limit=2, max_mod_revision=2)
    request.without_count = without_count
    assert read(rows, request, 1) == RangeResult((), False, 0 if without_count else 5)


def test_ascending_by_key_reads_no_further_than_its_page() -> None:
    rows = ListOfRows([Row(b"%03d" % n, b"", n, n, 1) for n in range(1, 1000)])
    read(rows, RangeRequest(key=b"0", range_end=b"\0", limit=3, without_count=True), 1 << 20)
    assert rows.rows_read == 4


@pytest.mark.parametrize(
    "options", [{}, {"count_only": True}, {"limit": 1, "sort_target": BY_CREATE_REVISION, "max_create_revision": 100}]
)
def test_a_read_that_needs_its_whole_range_finds_a_small_one_in_one_window(options: dict[str, Any]) -> None:
    rows = ListOfRows([Row(b"%03d" % n, b"", n, n, 1) for n in range(1, 301)])
    assert read(rows, all_keys(**options), 1 << 20).count == 300
    assert rows.windows == 1


@pytest.mark.parametrize("target", sorted(TARGETS))
def test_a_descending_order_is_the_ascending_one_reversed(target: SortTarget.ValueType) -> None:
    rows = ListOfRows([Row(b"%d" % n, b"%d" % (n % 2), n % 3 + 1, 5, n % 4 + 1) for n in range(9)])
    request = RangeRequest(key=b"0", range_end=b"\0", sort_target=target)
    ascending = read(rows, request, 1 << 20).rows
    request.sort_order = DESCENDING
    assert read(rows, request, 1 << 20).rows == ascending[::-1]


def all_keys(**options: Any) -> RangeRequest:
    """Return a request for all keys."""
    return RangeRequest(key=b"\0", range_end=b"\0", **options)


def scan_in_steps(rows: Rows, request: RangeRequest, bytes_max: int, step_rows: int) -> tuple[RangeResult, int]:
    """Scan in steps of `step_rows` rows, and return the result and the number of steps."""
    scan, steps = RangeScan(request, bytes_max), 0
    while True:
        steps += 1
        found = scan.advance(rows, ScanBudget(step_rows))
        if found is not None:
            return found, steps


@given(ROWS, REQUESTS, st.integers(0, 400), st.integers(0, 3))
def test_result_does_not_depend_on_the_step_size(
    rows: list[Row], request: RangeRequest, bytes_max: int, step_rows: int
) -> None:
    found, _ = scan_in_steps(ListOfRows(rows), request, bytes_max, step_rows)
    once = read(ListOfRows(rows), request, bytes_max)
    assert (list(found.rows), found.more) == (list(once.rows), once.more)
    assert found.count == (0 if request.without_count else once.count)


@pytest.mark.parametrize("order", [SortOrder.ASCENDING, DESCENDING])
@pytest.mark.parametrize("target", SortTarget.values())
def test_step_examines_a_bounded_number_of_rows_in_any_order(
    target: SortTarget.ValueType, order: SortOrder.ValueType
) -> None:
    rows = ListOfRows([Row(b"%03d" % n, b"", n, n, 1) for n in range(1, 101)])
    request = all_keys(sort_target=target, sort_order=order, min_mod_revision=1000, without_count=True)
    scan, most = RangeScan(request, 1 << 20), 0
    while scan.advance(rows, ScanBudget(10)) is None:
        most = max(most, rows.rows_read)
        rows.rows_read = 0
    assert 10 <= most <= 12


def test_large_values_shorten_the_steps() -> None:
    rows = ListOfRows([Row(b"%d" % n, bytes(1 << 16), n, n, 1) for n in range(1, 9)])
    request = all_keys(sort_target=BY_VALUE, limit=1)
    assert scan_in_steps(rows, request, 1 << 30, 100)[1] > 1
    keys = all_keys(sort_target=BY_MOD_REVISION, keys_only=True)
    assert scan_in_steps(rows, keys, 1 << 30, 100)[1] == 1


def test_scan_holds_no_more_rows_than_it_will_return() -> None:
    rows = ListOfRows([Row(b"%03d" % n, bytes(100), n, n, 1) for n in range(1, 101)])
    scan = RangeScan(all_keys(sort_target=BY_MOD_REVISION, sort_order=DESCENDING), 1000)
    assert scan.advance(rows, ScanBudget(50)) is None
    assert 0 < len(list(scan._page)) <= 1000 // 100


def test_counting_is_incremental_and_exact_across_flushed_and_unflushed_rows() -> None:
    machine, base = empty(), DictBase()
    machine = type(machine)(base, base.state)
    apply(machine, entry(*(put(b"%04d" % n) for n in range(0, 2000, 2))))
    flush(machine, base)
    apply(machine, entry(*(put(b"%04d" % n) for n in range(1, 1000, 2)), delete(b"1500", b"1600"), put(b"0002")))
    request = all_keys(count_only=True)
    for revision, count in ((0, 1450), (1001, 1000), (1501, 1500)):
        rows = machine.rows_at(revision)
        assert not isinstance(rows, tuple)
        found, steps = scan_in_steps(rows, request, 1, 1)
        assert found.count == count
        assert steps > 10


def test_rows_after_the_page_are_also_counted_in_steps() -> None:
    rows = ListOfRows([Row(b"%04d" % n, b"", n, n, 1) for n in range(1, 1001)])
    found, steps = scan_in_steps(rows, all_keys(limit=3), 1 << 20, 1)
    assert (len(found.rows), found.more, found.count) == (3, True, 1000)
    assert steps > 10
