"""A store's estimate of its history is close to the space that a compaction frees."""

from contextlib import closing
from random import Random

import pytest

from ostraka_server.replica.disk.store import FileFactory, HistoryPart, Owner, Store, history_sizes
from ostraka_server.replica.disk.store.history_sizes import PARTS_MAX, HistorySizes
from tests.server.replica.disk.store.histories import History

OWNER = Owner("c", "n1", 1)

each_size = pytest.mark.parametrize(("value_bytes", "changes"), [(200, 300), (6000, 20)])


def write(store, history, changes, flushes=10):
    for _ in range(flushes):
        store.write(history.delta(changes))


def compact(store, revision):
    while store.garbage.reclaim(revision, 128) or store.garbage.sweep(revision, b"", b"", 1024):
        pass


@pytest.mark.scaled
@each_size
def test_the_estimate_is_close_to_the_space_that_a_compaction_frees(tmp_path, value_bytes, changes):
    factory, history = FileFactory(tmp_path / "store.db"), History(Random(1), keys=50, sizes=(value_bytes,))
    factory.is_short_of_space = True
    with closing(Store.open(factory, OWNER)) as store:
        write(store, history, changes)
        middle = history.revision
        write(store, history, changes)

        for revision in (middle, history.revision):
            used_bytes, total_bytes = store.used_bytes, store.history.total_bytes
            compact(store, revision)
            assert 0.6 < (total_bytes - store.history.total_bytes) / (used_bytes - store.used_bytes) < 1.2
        assert store.history.total_bytes == 0


@pytest.mark.scaled
@each_size
def test_a_reopened_store_measures_the_same_size_despite_flushes(tmp_path, monkeypatch, value_bytes, changes):
    def total_bytes(name, *, reopens):
        factory, history = FileFactory(tmp_path / name), History(Random(1), keys=50, sizes=(value_bytes,))
        store = Store.open(factory, OWNER)
        write(store, history, changes)
        if reopens:
            store.close()
            store = Store.open(factory, OWNER)
            assert store.garbage.is_measuring
        with closing(store):
            for _ in range(3):
                write(store, history, changes, flushes=1)
                store.garbage.measure()
            while store.garbage.measure():
                pass
            return store.history.total_bytes

    monkeypatch.setattr(history_sizes, "MEASURED_ROWS_MAX", 7)
    assert total_bytes("reopened.db", reopens=True) == total_bytes("open.db", reopens=False)


def test_compacted_values_count_until_they_are_swept(tmp_path):
    history = History(Random(1), keys=50, sizes=(20_000,))
    with closing(Store.open(FileFactory(tmp_path / "store.db"), OWNER)) as store:
        write(store, history, 20)
        while store.garbage.reclaim(history.revision, 128):
            pass
        assert not store.history.parts
        assert store.history.total_bytes > store.used_bytes // 2


@pytest.mark.deep
def test_merging_parts_keeps_the_total_and_never_makes_history_older():
    sizes, random = HistorySizes(0, has_history=False), Random(1)
    added = [HistoryPart(revision, random.choice((1, 100, 10_000))) for revision in range(1, 3 * PARTS_MAX)]
    for part in added:
        sizes.add([part])

    assert PARTS_MAX // 8 < len(sizes.parts) <= PARTS_MAX
    assert sizes.total_bytes == sum(part.size for part in added)
    for count, part in enumerate(sizes.parts, 1):
        assert sum(each.size for each in sizes.parts[:count]) == sum(each.size for each in added[: part.revision])
