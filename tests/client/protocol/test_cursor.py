"""Properties of a cursor, checked against a model that stores one revision for each key."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ostraka._protocol.feed.cursor import Cursor
from ostraka.v1.common_pb2 import Position

KEYS = [bytes((letter,)) for letter in b"abcdefgh"]
revisions = st.integers(1, 5)


def keys_in(start: bytes, end: bytes) -> list[bytes]:
    return [key for key in KEYS if start <= key and (not end or key < end)]


def model(cursor: Cursor) -> dict[bytes, int]:
    """Return the revision of each key, after checking that the cursor is well formed."""
    assert all(a < b for a, b in itertools.pairwise((*cursor.starts, cursor.end or b"z")))
    by_key = {key: revision for start, end, revision in cursor.parts() for key in keys_in(start, end)}
    assert by_key == {key: cursor.revision_of(key) for key in keys_in(cursor.starts[0], cursor.end)}
    return by_key


@st.composite
def ranges(draw, start=KEYS[0], end=b""):
    first = draw(st.sampled_from(keys_in(start, end)))
    return first, draw(st.sampled_from([*keys_in(first, end)[1:], end]))


@st.composite
def cursors(draw, keys=None):
    start, end = keys or draw(ranges())
    starts = sorted({start, *draw(st.sets(st.sampled_from(keys_in(start, end))))})
    return Cursor(tuple(starts), tuple(draw(revisions) for _ in starts), end)


@given(cursors(), st.lists(st.sampled_from([b"", *KEYS])))
def test_dividing_changes_no_revision_and_keeps_the_range(cursor, keys) -> None:
    divided = cursor.divided(keys)
    assert model(divided) == model(cursor)
    assert set(divided.starts) == {*cursor.starts, *(key for key in keys if key in model(cursor))}


@given(cursors(), revisions, st.data())
def test_advancing_raises_exactly_the_keys_of_a_range_and_lowers_none(cursor, revision, data) -> None:
    start, end = data.draw(ranges(cursor.starts[0], cursor.end))
    expected = model(cursor) | {key: max(revision, cursor.revision_of(key)) for key in keys_in(start, end)}
    advanced = cursor.advanced(start, end, revision)
    assert model(advanced) == expected
    assert set(cursor.starts) <= set(advanced.starts) <= {*cursor.starts, start, end}


@given(cursors(), st.data())
def test_a_cursor_has_reached_another_if_no_key_is_behind(cursor, data) -> None:
    other = data.draw(cursors((cursor.starts[0], cursor.end)))
    assert cursor.has_reached(other) == all(model(cursor)[key] >= at for key, at in model(other).items())


@given(cursors(), ranges())
def test_a_position_yields_a_cursor_exactly_for_the_keys_that_it_covers(cursor, keys) -> None:
    assert Cursor.within(cursor.wire(), cursor.starts[0], cursor.end) == cursor
    if set(keys_in(*keys)) <= set(model(cursor)):
        assert model(Cursor.within(cursor.wire(), *keys)) == {key: model(cursor)[key] for key in keys_in(*keys)}
    else:
        with pytest.raises(ValueError, match="does not cover the watched keys"):
            Cursor.within(cursor.wire(), *keys)


@pytest.mark.parametrize("parts", [[], [(b"a", 0)], [(b"a", 1), (b"a", 2)], [(b"b", 1), (b"a", 1)]])
def test_a_malformed_position_is_rejected(parts) -> None:
    position = Position(parts=[Position.Part(start=start, revision=revision) for start, revision in parts])
    with pytest.raises(ValueError, match="the position is invalid"):
        Cursor.within(position, b"b", b"c")


def changes_in(cursor: Cursor) -> set[tuple[bytes, int]]:
    keys = keys_in(cursor.starts[0], cursor.end)
    return {(key, revision) for key in keys for revision in range(1, 9) if cursor.includes(key, revision)}


@given(st.data(), cursors())
def test_revisions_ahead_belong_to_a_cursor_until_their_parts_have_reached_them(data, cursor) -> None:
    keys = cursor.starts[0], cursor.end
    drawn = data.draw(st.lists(st.tuples(ranges(*keys), revisions, st.integers(1, 3)), max_size=3))
    ahead = [(*each, after, after + count) for each, after, count in drawn]
    added = {(key, n + 1) for start, end, *bounds in ahead for key in keys_in(start, end) for n in range(*bounds)}

    snapshot = cursor.with_ahead(ahead)
    for each in (snapshot, Cursor.within(snapshot.wire(), *keys), snapshot.divided(KEYS)):
        assert changes_in(each) == changes_in(cursor) | added
    other = data.draw(cursors(keys)).with_ahead(ahead[:1])
    assert other.has_reached(snapshot) == (changes_in(other) >= changes_in(snapshot))
    assert snapshot.rounded_up().has_reached(snapshot)
    assert snapshot.advanced(*keys, 8) == cursor.advanced(*keys, 8)


@given(st.data(), cursors())
def test_late_keys_are_ahead_without_dividing_their_part(data, cursor) -> None:
    keys = cursor.starts[0], cursor.end
    late = [(*each, data.draw(revisions)) for each in data.draw(st.lists(ranges(*keys), max_size=3))]
    expected = model(cursor)
    for start, end, revision in late:
        expected |= {key: max(revision, expected[key]) for key in keys_in(start, end)}

    snapshot = cursor.with_late(late)
    for each in (snapshot, Cursor.within(snapshot.wire(), *keys)):
        assert {key: each.revision_of(key) for key in expected} == expected
        assert each.starts == cursor.starts
    assert cursor.has_reached(snapshot) == (expected == model(cursor))
    assert snapshot.rounded_up().has_reached(snapshot)
    assert snapshot.advanced(*keys, 5) == cursor.advanced(*keys, 5)
