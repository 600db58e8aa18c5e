"""Merging an overlay of changes into batches of rows, checked against dictionaries."""

from collections.abc import Iterator
from itertools import chain, cycle, islice, takewhile

from hypothesis import given
from hypothesis import strategies as st

from ostraka_server.base.overlay_merge import merge_overlay

type Row = tuple[bytes, str]

KEYS = st.binary(min_size=1, max_size=1)


@given(st.sets(KEYS), st.dictionaries(KEYS, st.booleans()), st.lists(st.integers(1, 5), min_size=1), st.booleans())
def test_the_overlay_hides_rows_with_the_same_key(
    keys: set[bytes], changes: dict[bytes, bool], sizes: list[int], descending: bool
) -> None:
    ordered = iter([(key, "below") for key in sorted(keys, reverse=descending)])
    batches = list(takewhile(bool, (list(islice(ordered, size)) for size in cycle(sizes))))
    above = [(key, (key, "above") if changes[key] else None) for key in sorted(changes, reverse=descending)]
    expected = dict.fromkeys(keys, "below") | dict.fromkeys(changes, "above")
    found = list(merge_overlay(iter(above), batches, descending=descending))
    assert [*chain(*found)] == [
        (key, expected[key]) for key in sorted(expected, reverse=descending) if changes.get(key, True)
    ]
    assert all(found), "no batch may be empty"


def test_an_unaffected_batch_is_not_copied() -> None:
    first, second = [(b"a", "below"), (b"c", "below")], [(b"d", "below"), (b"f", "below")]
    found = list(merge_overlay(iter([(b"e", (b"e", "above"))]), [first, second]))
    assert found[0] is first
    assert [*chain(*found[1:])] == [(b"d", "below"), (b"e", "above"), (b"f", "below")]


def test_the_overlay_is_read_lazily() -> None:
    read: list[tuple[bytes, Row]] = []

    def above() -> Iterator[tuple[bytes, Row]]:
        for number in range(100):
            read.append((b"b%02d" % number, (b"b%02d" % number, "above")))
            yield read[-1]

    found = chain.from_iterable(merge_overlay(above(), [[(b"a", "below"), (b"c", "below")]]))
    assert [next(found), next(found)] == [(b"a", "below"), (b"b00", "above")]
    assert len(read) <= 2
