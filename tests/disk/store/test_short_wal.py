"""On a full disk, a store truncates its WAL after each large commit."""

import pytest

from ostraka_server.disk.store import FileFactory, Store
from tests.disk.store.test_snapshot import SENDER, write


@pytest.mark.parametrize("is_full", [False, True])
def test_the_wal_is_truncated_after_a_large_commit_only_on_a_full_disk(tmp_path, is_full):
    factory = FileFactory(tmp_path / "store.db")
    factory.keeps_wal_short = is_full
    store = Store.open(factory, SENDER)
    write(store, 1, key=bytes(factory.slack_allowed))
    assert (factory.wal_size == 0) is is_full
    store.close()
