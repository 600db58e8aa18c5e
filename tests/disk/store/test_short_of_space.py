"""On a full disk, a store truncates its WAL after each large commit, and removes more garbage."""

from random import Random

import pytest

from ostraka_server.disk.store import FileFactory, Store
from tests.disk.store.histories import History
from tests.disk.store.test_snapshot import SENDER, write


@pytest.mark.parametrize("is_full", [False, True])
def test_the_wal_is_truncated_after_a_large_commit_only_on_a_full_disk(tmp_path, is_full):
    factory = FileFactory(tmp_path / "store.db")
    factory.is_short_of_space = is_full
    store = Store.open(factory, SENDER)
    write(store, 1, key=bytes(factory.slack_allowed))
    assert (factory.wal_size == 0) is is_full
    store.close()


def test_removing_garbage_from_the_middle_of_a_run_changes_no_readable_revision(tmp_path):
    def readable():
        return [store.get_at(key, revision) for key in history.keys for revision in history.revisions[100:]]

    factory, history = FileFactory(tmp_path / "store.db"), History(Random(1), sizes=(9000,))
    store = Store.open(factory, SENDER)
    store.write(history.delta(150))
    expected, past_rows = readable(), store.past_rows
    assert not store.reclaim(history.revisions[100], 128)
    assert store.past_rows == past_rows
    factory.is_short_of_space = True
    assert not store.reclaim(history.revisions[100], 128)
    assert store.past_rows < past_rows * 2 // 3
    assert readable() == expected
    store.close()
    Store.open(factory, SENDER).close()  # This verifies the checksums.
