"""Positions as text: what one writes down and gives back later."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ostraka.position import Position
from ostraka.v1.common_pb2 import Position as Wire


def position(*parts: tuple[bytes, int], end: bytes = b"") -> Position:
    return Position(Wire(parts=[Wire.Part(start=start, revision=revision) for start, revision in parts], end=end))


revisions = st.integers(1, (1 << 64) - 1)
positions = st.builds(
    lambda starts, revisions, end: position(*zip(sorted(starts), revisions, strict=False), end=end),
    st.lists(st.binary(min_size=1, max_size=5), unique=True, min_size=1, max_size=4),
    st.lists(revisions, min_size=4, max_size=4),
    st.binary(max_size=3),
)
TWO = position((b"\0", 4), (b"m", 7), end=b"x")


@given(positions)
def test_a_position_is_read_back_as_it_was_written(it: Position) -> None:
    again = Position.parse(str(it))
    assert again == it and hash(again) == hash(it)
    assert again.wire == it.wire
    assert repr(it) == f"Position.parse({str(it)!r})"


@given(positions)
def test_its_text_is_one_word_that_shells_and_urls_leave_alone(it: Position) -> None:
    text = str(it)
    assert text.startswith("@")
    assert text.isascii() and not set(text) & set(" /+&?#'\"\\$*")


@pytest.mark.parametrize(
    "text",
    ["", "@", "7", "@7", "@é", "@@", str(TWO)[1:], " " + str(TWO), "\ufeff" + str(TWO), str(TWO).lower(),
     str(TWO).upper(), str(TWO)[:-1], str(TWO)[:9], "@AAAA"],
)  # fmt: skip
def test_what_is_no_position_is_refused_and_shown(text: str) -> None:
    with pytest.raises(ValueError, match="is not a valid position: use the exact text") as refused:
        Position.parse(text)
    assert repr(text) in str(refused.value)


def test_a_key_was_read_at_the_revision_of_its_shard() -> None:
    found = {key: TWO.revision_of(key) for key in (b"\0", b"a", b"lzz", b"m", b"m\0", b"wz")}
    assert found == {b"\0": 4, b"a": 4, b"lzz": 4, b"m": 7, b"m\0": 7, b"wz": 7}
    assert TWO.revisions == [4, 7]


@pytest.mark.parametrize("key", [b"", b"x", b"z"])
def test_of_other_keys_a_position_tells_nothing(key: bytes) -> None:
    with pytest.raises(ValueError, match=f"the position does not cover the key {key!r}"):
        TWO.revision_of(key)


def test_a_range_has_a_revision_where_it_is_in_one_shard() -> None:
    ranges = [(b"a", b"m"), (b"m", b"x"), (b"a", b"m\0")]
    assert [TWO.revision_of_range(*each) for each in ranges] == [4, 7, None]
    assert Position.at(5, b"b", b"").revision_of_range(b"c", b"") == 5
    for beyond in (b"x\0", b""):
        with pytest.raises(ValueError, match="the position does not cover the key"):
            TWO.revision_of_range(b"m", beyond)


def test_without_an_end_it_is_that_of_all_keys_behind() -> None:
    assert Position.at(5, b"b", b"").revision_of(b"\xff" * 9) == 5


def test_positions_are_equal_where_they_stand_for_the_same() -> None:
    assert Position.at(4, b"a", b"x") == position((b"a", 4), end=b"x") != Position.at(4, b"a", b"y")
    assert Position.at(4, b"a", b"x") != str(Position.at(4, b"a", b"x"))
