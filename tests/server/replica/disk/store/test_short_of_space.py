"""On a low disk, a store truncates its WAL after each large commit, and removes more garbage."""

from random import Random

import pytest

from ostraka_server.replica.disk.store import FileFactory, Store, past
from tests.server.replica.disk.store.histories import History
from tests.server.replica.disk.store.snapshot_transfers import SENDER, write


@pytest.mark.parametrize("is_full", [False, True])
def test_the_wal_is_truncated_after_a_large_commit_only_on_a_full_disk(tmp_path, is_full):
    factory = FileFactory(tmp_path / "store.db")
    factory.is_short_of_space = is_full
    store = Store.open(factory, SENDER)
    write(store, 1, key=bytes(factory.slack_allowed))
    assert (factory.wal_size == 0) is is_full
    store.close()


@pytest.mark.deep
@pytest.mark.parametrize("value_bytes", [50, 9000])
def test_removing_garbage_from_the_middle_of_a_run_changes_no_readable_revision(tmp_path, monkeypatch, value_bytes):
    def readable():
        return [store.get_at(key, revision) for key in history.keys for revision in history.revisions[100:]]

    monkeypatch.setattr(past, "REPACKED_BYTES_MAX", 30 * value_bytes)
    factory, history = FileFactory(tmp_path / "store.db"), History(Random(1), sizes=(value_bytes,))
    store = Store.open(factory, SENDER)
    store.write(history.delta(150))
    expected, past_rows = readable(), store.past_rows
    assert not store.garbage.reclaim(history.revisions[100], 128)
    assert store.past_rows == past_rows
    factory.is_short_of_space = True
    while store.garbage.reclaim(history.revisions[100], 128):
        assert readable() == expected
    assert store.past_rows < past_rows // 2
    assert readable() == expected
    store.close()
    Store.open(factory, SENDER).close()  # This verifies the checksums.


def test_a_scan_of_changes_misses_none_if_its_run_is_repacked_between_two_steps(tmp_path):
    def changes(between):
        found, cursor = store.past_changed(b"", None, after, history.revision, None)
        found = set(found)
        assert cursor is not None
        between()
        while cursor is not None:
            more, cursor = store.past_changed(b"", None, after, history.revision, cursor)
            found.update(more)
        return found

    def repack():
        while store.garbage.reclaim(after, 128):
            pass

    factory, history = FileFactory(tmp_path / "store.db"), History(Random(1), keys=40, sizes=(50,))
    factory.is_short_of_space = True
    store = Store.open(factory, SENDER)
    store.write(history.delta(1000))
    after, past_rows = history.revisions[500], store.past_rows

    assert changes(lambda: None) == changes(repack)
    assert store.past_rows < past_rows * 2 // 3
    store.close()
