"""A shard's key range: its boundaries, and how a split changes it."""

import pytest

from ostraka.v1 import common_pb2
from ostraka_server.rules.commands.results import Rejected
from ostraka_server.rules.commands.table import request_in
from ostraka_server.rules.machine import ChildShard, KeyRange, children_in
from ostraka_server.rules.machine.records import MalformedRecord
from tests.server.rules.machine.commands import delete, gets, put, scan

MIDDLE = ChildShard(slot=5, group=3, start=b"m", end=b"", revision=9)


def range_of(start: bytes, end: bytes) -> KeyRange:
    """Return the key range of shard 3, split off from shard 2 with these bounds. An empty `end` means unbounded."""
    parent = KeyRange(2)
    assert not end or parent.split(4, 7, end, 8)
    assert parent.split(5, 3, start, 9)
    return restarted(parent, group=3)


def restarted(key_range: KeyRange, group: int) -> KeyRange:
    """Return the key range that `group` loads from the records of `key_range`."""
    loaded = KeyRange(group)
    loaded.load(records_of(key_range))
    return loaded


def records_of(key_range: KeyRange) -> dict[bytes, bytes]:
    return {name: data for name, data in key_range.changed().items() if data is not None}


def rejection_reason(key_range: KeyRange, command) -> int | None:
    """Return the reason for which the key range rejects a command, or None."""
    rejected = key_range.check(*request_in(command))
    assert rejected is None or isinstance(rejected, Rejected)
    return rejected and rejected.reason


# Boundaries


@pytest.mark.parametrize("key", [b"\0", b"a", b"\xff" * 100])
def test_a_shard_that_was_never_split_has_every_key(key):
    key_range = KeyRange(1)
    assert key_range.has_all_keys and key_range.has(key)


@pytest.mark.parametrize(
    ("key", "is_included"),
    [
        (b"b", False),
        (b"c", True),
        (b"c\0", True),
        (b"b\xff\xff", False),
        (b"ma", False),
        (b"m", False),
        (b"m\0", False),
        (b"l\xff\xff", True),
    ],
)
def test_start_is_inclusive_and_end_is_exclusive(key, is_included):
    assert range_of(b"c", b"m").has(key) is is_included


@pytest.mark.parametrize(("key", "is_included"), [(b"m", False), (b"m\0", True), (b"m\0\0", True), (b"m\1", True)])
def test_trailing_zero_bytes_of_a_key_are_significant(key, is_included):
    key_range = range_of(b"m\0", b"")
    assert key_range.has(key) is is_included


def test_the_last_shard_has_no_end():
    key_range = range_of(b"m", b"")
    assert key_range.has(b"\xff" * 1000) and not key_range.has_all_keys


# Splits


def test_every_key_has_exactly_one_shard_after_a_split():
    parent = KeyRange(2)
    assert parent.split(5, 3, b"m", 9)
    child = restarted(parent, group=3)
    assert (parent.range, child.range) == ((b"", b"m"), (b"m", b""))
    for key in (b"\0", b"l", b"l\xff", b"m", b"m\0", b"z"):
        assert parent.has(key) is not child.has(key)


def test_each_split_divides_the_remaining_range():
    parent = KeyRange(2)
    assert parent.split(5, 3, b"m", 9) and parent.split(6, 4, b"f", 9)
    assert parent.range == (b"", b"f")
    assert parent.children == (MIDDLE, ChildShard(6, 4, b"f", b"m", 9))
    assert restarted(parent, group=4).range == (b"f", b"m")


@pytest.mark.parametrize("at", [b"", b"c", b"b", b"m", b"z"], ids=repr)
def test_split_at_the_first_key_or_outside_the_range_is_ignored(at):
    key_range = range_of(b"c", b"m")
    assert not key_range.split(20, 9, at, 30)
    assert (key_range.range, key_range.children) == ((b"c", b"m"), ())


def test_the_first_shard_is_not_split_at_the_empty_key():
    key_range = KeyRange(2)
    assert not key_range.split(1, 3, b"", 1)
    assert key_range.has_all_keys and not key_range.changed()


@pytest.mark.parametrize("group", [2, 3, 4], ids=["its own", "its parent's", "a child's"])
def test_shard_number_cannot_be_reused(group):
    first = KeyRange(3)
    assert first.split(5, 2, b"c", 9)
    key_range = restarted(first, group=2)
    assert key_range.split(6, 4, b"t", 9)
    assert not key_range.split(7, group, b"m", 9)
    assert key_range.range == (b"c", b"t")


def test_repeated_split_changes_nothing():
    """A leader that is unaware of the first split proposes it again."""
    key_range = KeyRange(2)
    assert key_range.split(5, 3, b"m", 9)
    assert not key_range.split(6, 3, b"m", 9)
    assert (key_range.children, key_range.was_split_at(5), key_range.was_split_at(6)) == ((MIDDLE,), True, False)


# Records


def test_nothing_is_recorded_before_the_first_split():
    assert KeyRange(2).changed() == {}


def test_key_range_is_recorded_once_and_loaded_again():
    parent = KeyRange(2)
    parent.split(5, 3, b"m", 9)
    records = records_of(parent)
    assert parent.changed() == {}
    loaded = KeyRange(2)
    loaded.load(records)
    assert (loaded.range, loaded.children, loaded.has_all_keys) == ((b"", b"m"), (MIDDLE,), False)
    assert children_in(records, 2) == (MIDDLE,)
    assert loaded.changed() == {}


def test_child_loads_its_range_from_the_parents_records_and_then_writes_its_own():
    parent = KeyRange(2)
    parent.split(5, 3, b"m", 9)
    child = restarted(parent, group=3)
    assert (child.began, child.parent, child.split_slot, child.sibling, child.children) == (5, 2, 5, 2, ())
    again = KeyRange(3)
    own = records_of(child)
    again.load(own)
    assert (again.range, again.began, again.parent, again.children) == ((b"m", b""), 5, 2, ())
    assert children_in(own, 3) == ()


def test_records_of_a_shard_that_is_not_the_parent_are_malformed():
    parent = KeyRange(2)
    parent.split(5, 3, b"m", 9)
    with pytest.raises(MalformedRecord, match="of shard 4 has the key range of shard 2"):
        restarted(parent, group=4)


# Requests


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (put(b"c"), None),
        (put(b"l\xff"), None),
        (put(b"b\xff"), common_pb2.WRONG_SHARD),
        (put(b"m"), common_pb2.WRONG_SHARD),
        (scan(b"c", b"m"), None),
        (scan(b"b", b"c"), common_pb2.WRONG_SHARD),
        (scan(b"m", b"\0"), common_pb2.WRONG_SHARD),
        (scan(b"b", b"c\0"), common_pb2.INVALID),
        (delete(b"c", b"m\0"), common_pb2.INVALID),
        (delete(b"c", b"\0"), common_pb2.INVALID),
        (scan(b"\0", b"\0"), common_pb2.INVALID),
        (gets(b"l", b"c"), None),
        (gets(b"m", b"c"), common_pb2.INVALID),
        (gets(b"m", b"b"), common_pb2.INVALID),
        (gets(b"m", b"z"), common_pb2.WRONG_SHARD),
    ],
    ids=str,
)
def test_requests_for_other_shards_are_redirected_and_those_for_several_are_invalid(command, reason):
    assert rejection_reason(range_of(b"c", b"m"), command) == reason


def test_empty_range_at_the_end_is_accepted():
    """A scan whose last page was full ends with such a request."""
    assert rejection_reason(range_of(b"c", b"m"), scan(b"m", b"m")) is None


def test_error_for_keys_of_several_shards_names_the_range_of_this_shard():
    rejected = range_of(b"c", b"m").check(*request_in(scan(b"a", b"z")))
    assert (
        rejected is not None and "shard 3 holds only those from b'c' up to, but not including, b'm'" in rejected.message
    )
    rejected = range_of(b"c", b"").check(*request_in(scan(b"a", b"z")))
    assert rejected is not None and "from b'c' on" in rejected.message
