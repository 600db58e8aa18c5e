"""Compares the slot index with a dict."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ostraka_server.replica.disk.log.format import HEADER_BYTES, RecordHeader
from ostraka_server.replica.disk.log.index import RecordLocation, SlotIndex

SLOTS = st.one_of(st.integers(0, 1100), st.integers(0, 2**63))
NOTES = st.tuples(
    SLOTS,
    st.tuples(st.integers(1, 2), st.integers(0, 3), st.integers(1, 2**63)),
    st.integers(1, 2**24 - 1),
    st.integers(0, 2**40 - 1),
    st.integers(0, 2**32 - 1),
)


@given(st.lists(NOTES), SLOTS, SLOTS)
def test_index_returns_the_last_location_of_each_slot(
    notes: list[tuple[int, tuple[int, int, int], int, int, int]], above: int, dropped: int
) -> None:
    index = SlotIndex()
    expected = {}
    for slot, ballot, segment, at, length in notes:
        index.note(RecordHeader(1, slot, ballot, length, b""), segment, at)
        expected[slot] = RecordLocation(ballot, segment, at, length)
    assert {slot: index.find(slot) for slot in expected} == expected
    assert list(index.above(above)) == sorted((slot, where) for slot, where in expected.items() if slot > above)
    assert above in expected or index.find(above) is None
    index.drop(dropped)
    expected = {slot: where for slot, where in expected.items() if slot > dropped}
    assert dict(index.above(-1)) == expected
    sizes = [(where.segment, HEADER_BYTES + where.length) for where in expected.values()]
    assert index.held == (len(expected), sum(size for _, size in sizes))
    segments: Counter[int] = Counter()
    for segment, size in sizes:
        segments[segment] += size
    assert index.segments == segments


@pytest.mark.parametrize("odd_one", [None, "gap", "segment", "ballot"])
def test_dropping_thousands_of_consecutive_slots_keeps_the_totals(odd_one: str | None) -> None:
    index = SlotIndex()
    index.note(RecordHeader(1, 1, (1, 0, 1), 1, b""), 1, 1)
    for slot in range(1, 3000):
        odd = odd_one if slot == 1500 else None
        if odd != "gap":
            index.note(RecordHeader(1, slot, (1, 1 + (odd == "ballot"), 1), slot, b""), 1 + (odd == "segment"), slot)
    index.drop(2990)
    size = sum(HEADER_BYTES + slot for slot in range(2991, 3000))
    assert (index.held, index.segments) == ((9, size), {1: size})
