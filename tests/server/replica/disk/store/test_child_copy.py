"""A child's store that is copied before its split equals one that is copied afterwards, or is not used at all."""

import errno
from contextlib import ExitStack, closing
from random import Random
from unittest.mock import Mock

import pytest

from ostraka_server.base.levels import HIGHEST
from ostraka_server.base.values import END, STORED
from ostraka_server.replica.disk.held_directory import HeldDirectory
from ostraka_server.replica.disk.store import (
    ChildCopy,
    FileFactory,
    Owner,
    Store,
    child_copy,
    copy_for_child,
    halving,
    sweeping,
)
from ostraka_server.replica.disk.store.layout import SMALL_THRESHOLDS
from ostraka_server.replica.disk.store.snapshot import FileImage
from ostraka_server.rules.machine import ChangeQuery, ChangeScan
from ostraka_server.rules.machine.mvcc.budget import ScanBudget
from ostraka_server.rules.machine.mvcc.walk import Walk
from tests.server.replica.disk.store.histories import mixed_history, use_small_pages
from tests.server.rules.machine.bases import stored_at
from tests.tiers import quick_and_deep

PARENT = Owner("c", "n1", 1)
CHILD = Owner("c", "n1", 2)
AT = b"key 010"


class Split:
    """A parent's store in a file, and a copy for its child that has not been created yet."""

    def __init__(self, directory, stores, seed):
        self.directory = directory
        self.stores = stores
        self.random = Random(seed)
        self.history = mixed_history(self.random, keys=20)
        self.factory = FileFactory(directory / "group-1.db")
        self.factory.thresholds = SMALL_THRESHOLDS
        self.parent = stores.enter_context(closing(Store.open(self.factory, PARENT)))
        self.level = HIGHEST
        self.compacted = 1
        for _ in range(3):
            self.flush()

        self.copy = ChildCopy(self.factory, PARENT, AT)
        self.parent.on_written = self.copy.record
        stores.callback(self.copy.remove)

    def flush(self, changes=20):
        stored = dict(self.history.rows)
        delta = self.history.delta(changes)
        ended = [
            (row[0], STORED, *row[2:]) if stored.get(row[0]) == row[:END] and self.random.random() < 0.5 else row
            for row in delta.past
        ]
        self.parent.write(delta._replace(past=ended, state=delta.state._replace(level=self.level)))

    def change(self):
        """Flush, and take some steps of upkeep."""
        self.flush(self.random.choice((0, 1, 2, 6, 20)))
        revisions = self.history.revisions
        self.compacted = max(self.compacted, self.random.choice(revisions[: len(revisions) // 2]))
        self.parent.garbage.reclaim(self.compacted, 2)
        self.parent.garbage.sweep(self.compacted, b"", b"", 9)
        self.parent.trimmer.trim(4)

    def finish(self):
        return self.copy.finish(CHILD, self.parent.state(), is_unconfirmed=self.parent.is_unconfirmed)

    def install(self, image, name="prepared.db"):
        """Open a child's store, which verifies all its checksums and totals."""
        factory = FileFactory(self.directory / name)
        factory.replace(image)
        return self.stores.enter_context(closing(Store.open(factory, CHILD)))

    def contents(self, store):
        revisions = [each for each in self.history.revisions if each >= self.compacted]
        rows = [self.rows_at(each, store) for each in revisions[::-9]]
        return store.state(), store.installed_slot(), store.rows, store.records(), rows, self.changes(store)

    def rows_at(self, revision, store, steps=None, successor=None):
        """Read the child's rows, and switch to the store `successor` after a number of steps."""
        rows = stored_at(store, revision)
        walk = Walk((AT, None), values=True)
        found = []
        for step, budget in enumerate(walk.to_end()):
            if step == steps:
                rows.layers.rebase(successor)
            found += walk.read(rows, budget)
        return found

    def changes(self, store, steps=0, successor=None):
        """Read the child's changes, and switch stores like `rows_at`."""
        layers = stored_at(store, 0).layers
        query = ChangeQuery(AT, None, self.compacted, self.history.revision, prev=True)
        scan = ChangeScan(layers, query, 1 << 30, needs_checkpoint=True)
        for _ in range(steps):
            scan.advance(ScanBudget(1))
        layers.rebase(successor or store)
        return scan.advance(ScanBudget.unlimited())

    def files(self):
        return sorted(self.directory.glob("group-1.db.*"))


@pytest.fixture
def seed():
    return 0


@pytest.fixture
def split(tmp_path, monkeypatch, seed):
    use_small_pages(monkeypatch)
    monkeypatch.setattr(sweeping, "GARBAGE_SHARE", 0.0)
    with ExitStack() as stores:
        yield Split(tmp_path, stores, seed)


def before(patches, name, action):
    """Run an action before a step of `halving`."""
    original = getattr(halving, name)

    def step(*arguments):
        action()
        return original(*arguments)

    patches.setattr(halving, name, step)


@pytest.mark.scaled
@pytest.mark.parametrize("seed", quick_and_deep([0], range(1, 12)))
def test_the_prepared_child_equals_the_copy_of_the_frozen_parent(split, monkeypatch):
    with monkeypatch.context() as patches:
        before(patches, "_copy", split.change)  # The read transaction has not begun yet.
        before(patches, "_subtract_the_rest", split.change)
        split.copy.create()
    split.level = HIGHEST
    for _ in range(12):
        split.random.choice((split.change, split.change, split.copy.advance))()
    for changes in 0, 1, 2, 60:  # The last flush has several pages of every kind of row, and is not compacted.
        split.flush(changes)

    prepared = split.install(split.finish())
    image = split.factory.begin()
    copy_for_child(split.factory, PARENT.group, image, CHILD, AT)
    expected = split.contents(split.install(image, "frozen.db"))
    assert split.contents(prepared) == expected
    assert not split.files()

    while prepared.garbage.reclaim(split.compacted, 8) or prepared.garbage.sweep(split.compacted, AT, b"", 64):
        pass
    prepared.verify()
    assert split.contents(prepared) == expected


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("read", ["changes", "rows"])
def test_a_read_continues_correctly_when_the_child_switches_to_its_own_store(split, read):
    split.copy.create()
    for _ in range(12):
        split.flush()
    child = split.install(split.finish())

    parent = split.parent
    if read == "changes":
        expected = split.changes(parent)
        assert all(split.changes(parent, steps, child) == expected for steps in range(60))
    else:
        for revision in split.history.revisions[::8]:
            expected = split.rows_at(revision, parent)
            assert all(split.rows_at(revision, parent, steps, child) == expected for steps in range(12))


@pytest.mark.deep
@pytest.mark.parametrize("missing", range(3))
def test_a_copy_that_has_missed_any_flush_is_not_used(split, missing):
    split.copy.create()
    for number in range(3):
        split.parent.on_written = None if number == missing else split.copy.record
        split.flush()
    assert split.finish() is None


@pytest.mark.deep
@pytest.mark.parametrize("fault", ["full at a flush", "full in the copy", "damaged flush", "large flush"])
def test_a_failure_abandons_the_copy_and_spares_the_parent(split, monkeypatch, fault):
    split.copy.create()
    split.flush()
    if fault == "full at a flush":
        monkeypatch.setattr(FileImage, "write", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    elif fault == "full in the copy":
        split.copy._store._writer.execute("PRAGMA max_page_count = 1")
    elif fault == "damaged flush":
        file = split.files()[0]
        FileImage(HeldDirectory(file.parent), file.name).write(12, b"damage")
    else:
        monkeypatch.setattr(child_copy, "FLUSH_KEYS_MAX", 1)

    for _ in range(6):
        split.flush()
    assert split.finish() is None

    split.copy.remove()
    split.flush()
    split.parent.verify()
    assert split.parent.state().applied_slot == split.history.slot
    assert not split.files()


def test_the_pinned_wal_counts_as_backlog_and_abandoning_the_copy_releases_it(split, monkeypatch):
    def overflow():
        split.flush()
        assert not split.factory.save(split.parent._writer)
        assert split.copy.backlog_bytes > split.factory.wal_size > 0
        split.copy.abandon("overflow")

    monkeypatch.setattr(halving, "_READING_INSTRUCTIONS", 10)
    before(monkeypatch, "_subtract_the_rest", overflow)
    split.copy.create()
    assert split.copy._store is None, "the copy must have been interrupted"
    assert split.factory.save(split.parent._writer)


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_the_child_is_unconfirmed_if_the_parent_still_is_at_the_split(split, is_confirmed):
    split.parent._writer.execute("PRAGMA user_version = 1")
    split.parent.is_unconfirmed = True
    split.copy.create()
    if is_confirmed:
        split.parent.confirm()
    assert split.install(split.finish()).is_unconfirmed != is_confirmed


def test_the_finished_copy_is_synced_after_its_last_change_and_removing_it_leaves_no_file(split, monkeypatch):
    split.copy.create()
    split.flush()
    synced = []
    monkeypatch.setattr(FileImage, "sync", lambda image: synced.append(image.path.read_bytes()))
    assert split.finish().path.read_bytes() == synced[-1]

    split.copy.remove()
    assert not split.files()


def test_the_next_start_removes_the_files_that_a_crash_has_left(split):
    split.copy.create()
    split.flush()
    assert len(split.files()) > 1
    FileFactory(split.directory / "group-1.db").clean()
    assert not split.files()
