"""The text form of positions, and the revisions that they contain."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ostraka._protocol.position import Position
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
def test_a_position_round_trips_through_text(original: Position) -> None:
    again = Position.parse(str(original))
    assert again == original and hash(again) == hash(original)
    assert again.wire == original.wire
    assert repr(original) == f"Position.parse({str(original)!r})"


@given(positions)
def test_the_text_needs_no_quoting_in_shells_or_urls(original: Position) -> None:
    text = str(original)
    assert text.startswith("@")
    assert text.isascii() and not set(text) & set(" /+&?#'\"\\$*")


@pytest.mark.parametrize(
    "text",
    ["", "@", "7", "@7", "@é", "@@", str(TWO)[1:], " " + str(TWO), "\ufeff" + str(TWO), str(TWO).lower(),
     str(TWO).upper(), str(TWO)[:-1], str(TWO)[:9], "@AAAA"],
)  # fmt: skip
def test_invalid_text_is_rejected_and_quoted(text: str) -> None:
    with pytest.raises(ValueError, match="is not a valid position: use the exact text") as raised:
        Position.parse(text)
    assert repr(text) in str(raised.value)


def test_a_key_has_the_revision_of_its_shard() -> None:
    found = {key: TWO.revision_of(key) for key in (b"\0", b"a", b"lzz", b"m", b"m\0", b"wz")}
    assert found == {b"\0": 4, b"a": 4, b"lzz": 4, b"m": 7, b"m\0": 7, b"wz": 7}
    assert TWO.revisions == [4, 7]


@pytest.mark.parametrize("key", [b"", b"x", b"z"])
def test_a_key_outside_the_position_is_rejected(key: bytes) -> None:
    with pytest.raises(ValueError, match=f"the position does not cover the key {key!r}"):
        TWO.revision_of(key)


def test_a_range_has_a_revision_only_within_one_shard() -> None:
    ranges = [(b"a", b"m"), (b"m", b"x"), (b"a", b"m\0")]
    assert [TWO.revision_of_range(*each) for each in ranges] == [4, 7, None]
    assert Position.at(5, b"b", b"").revision_of_range(b"c", b"") == 5
    for beyond in (b"x\0", b""):
        with pytest.raises(ValueError, match="the position does not cover the key"):
            TWO.revision_of_range(b"m", beyond)


def test_a_position_without_an_end_covers_all_later_keys() -> None:
    assert Position.at(5, b"b", b"").revision_of(b"\xff" * 9) == 5


def test_positions_are_compared_by_value() -> None:
    assert Position.at(4, b"a", b"x") == position((b"a", 4), end=b"x") != Position.at(4, b"a", b"y")
    assert Position.at(4, b"a", b"x") != str(Position.at(4, b"a", b"x"))
