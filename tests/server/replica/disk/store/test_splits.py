"""Tests of a store during a split: the child starts with a copy, and each side deletes the other's rows."""

from pathlib import Path

import pytest

from ostraka_server.replica.disk.store import (
    FileFactory,
    ForeignStore,
    MemoryFactory,
    Store,
    copy_for_child,
    records_in,
)
from ostraka_server.replica.disk.store.verification import verify
from tests.server.past_rows import PastRow
from tests.server.replica.disk.store.split_stores import CHILD, KEYS, PARENT, delete_all_outside, filled, keys_in, write


@pytest.fixture(params=["file", "memory"])
def factories(request, tmp_path: Path):
    if request.param == "memory":
        return lambda name: MemoryFactory(name=name)
    return lambda name: FileFactory(tmp_path / f"{name}.db")


# Deleting rows outside the shard's range


@pytest.mark.parametrize(
    ("start", "end", "left"),
    [
        (b"", b"m", [b"a", b"c", b"c\0", b"l\xff"]),
        (b"m", b"", [b"m", b"m\0", b"z", b"\xff\xff"]),
        (b"m\0", b"", [b"m\0", b"z", b"\xff\xff"]),
        (b"a", b"m", [b"a", b"c", b"c\0", b"l\xff"]),
        (b"m", b"\xff\xff\0", [b"m", b"m\0", b"z", b"\xff\xff"]),
    ],
)
def test_only_the_rows_of_the_shard_are_left(start, end, left):
    store = filled()
    delete_all_outside(store, start, end)
    assert keys_in(store) == left
    assert store.rows == len(left)


@pytest.mark.parametrize("rows_max", [1, 3, 4, 5, 64])
def test_rows_are_deleted_in_bounded_steps(rows_max):
    store = filled()
    before = store.rows
    store.garbage.delete_outside(b"m", b"", rows_max)
    assert before - store.rows == min(rows_max, 4)
    delete_all_outside(store, b"m", b"", rows_max)
    assert keys_in(store) == [b"m", b"m\0", b"z", b"\xff\xff"]


def test_store_is_valid_and_writable_after_its_foreign_rows_are_deleted(tmp_path: Path):
    factory = FileFactory(tmp_path / "parent.db")
    store = filled(factory)
    ended = PastRow(b"z", b"old", 2, 2, 1, 0, 3)
    write(store, 6, [b"z"], past=[ended])
    delete_all_outside(store, b"", b"m", rows_max=2)
    assert store.state().applied_slot == 6
    assert store.get_at(b"z", 2).value == b"old", "only compaction removes old versions"
    write(store, 7, [b"b"])
    assert verify(store._reader, "n1") == 7
    store.close()
    again = Store.open(factory, PARENT)
    assert (again.rows, again.state().applied_slot) == (5, 7)
    again.close()


# Copying the store for a child shard


def child_store(factory, source):
    """Create the child shard's store from its parent's, and open it."""
    image = factory.receive()
    copy_for_child(source, PARENT.group, image, CHILD)
    factory.replace(image)
    return Store.open(factory, CHILD)


def test_a_new_shard_begins_with_its_parents_store(factories):
    source, target = factories("parent"), factories("child")
    parent = filled(source)
    write(parent, 6, [b"y"], {b"domain": b"x", b"lease/1": b""})
    child = child_store(target, source)
    assert keys_in(child) == keys_in(parent)
    assert child.records() == {b"domain": b"x", b"lease/1": b""}
    assert child.state() == parent.state()
    assert (child.installed_slot(), parent.installed_slot()) == (6, 0)
    write(child, 7, [b"z2"])
    write(parent, 7, [b"a2"])
    assert (b"z2" in keys_in(parent), b"a2" in keys_in(child)) == (False, False)
    delete_all_outside(child, b"m", b"")
    assert b"a" in keys_in(parent)
    child.close()
    parent.close()
    with pytest.raises(ForeignStore):
        Store.open(target, PARENT)


def test_copy_from_the_wrong_parent_is_rejected(factories):
    source = factories("other")
    other = Store.open(source, PARENT._replace(group=9))
    image = factories("child").receive()
    with pytest.raises(ForeignStore):
        copy_for_child(source, PARENT.group, image, CHILD)
    other.close()


def test_copy_is_durable_when_it_completes():
    source = MemoryFactory()
    filled(source)
    image = MemoryFactory().receive()
    copy_for_child(source, PARENT.group, image, CHILD)
    assert image.durable == image.read(0, image.size) != b""


def test_interrupted_copy_is_restarted(tmp_path: Path):
    """A crash or a full disk interrupted the first copy."""
    source, target = FileFactory(tmp_path / "parent.db"), FileFactory(tmp_path / "child.db")
    parent = filled(source)
    target.receive().write(0, b"the beginning of a file")
    child = child_store(target, source)
    assert keys_in(child) == KEYS
    child.close()
    parent.close()


def test_records_are_read_from_an_image_without_changing_it(factories):
    source = factories("parent")
    parent = filled(source)
    write(parent, 6, [], {b"domain": b"x", b"lease/1": b"y"})
    image = factories("child").receive()
    copy_for_child(source, PARENT.group, image, CHILD)
    before = image.read(0, image.size)
    assert records_in(image, b"domain") == {b"domain": b"x"}
    assert records_in(image, b"missing") == {}
    assert image.read(0, image.size) == before
    parent.close()


def test_space_of_deleted_foreign_rows_is_returned_to_the_disk(tmp_path: Path):
    factory = FileFactory(tmp_path / "parent.db")
    store = filled(factory, [b"a", *(b"z%04d" % number + bytes(400) for number in range(2000))])
    before = factory.size
    delete_all_outside(store, b"", b"m", rows_max=500)
    while store.garbage.sweep(0, b"", b"m", 500):
        pass
    while store.trimmer.trim(256):
        pass
    assert factory.size < before / 10
    write(store, 6, [b"b"])
    assert keys_in(store) == [b"a", b"b"]
    store.close()
