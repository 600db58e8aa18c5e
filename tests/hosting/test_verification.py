"""A node verifies its large stores concurrently, and each only once."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from contextlib import closing

import pytest

from ostraka_server.disk.directory.data_directory import cluster_id
from ostraka_server.disk.directory.storage import FileStorage, open_log
from ostraka_server.disk.store import FileFactory, ForeignStore, Owner, Store
from ostraka_server.disk.store.verification import verify
from ostraka_server.gateway.routing import FIRST_GROUP, SHARDS, SYSTEM_GROUP
from ostraka_server.hosting.verification import verify_large_stores
from tests.disk.store.histories import some_delta
from tests.hosting.nodes import replicas_of
from tests.rigs.node.base import CONFIG, FORMED

CLUSTER = cluster_id(FORMED.members)


@pytest.fixture
def storage(tmp_path, monkeypatch):
    """Return a node's storage with two stores that count as large."""
    monkeypatch.setattr(FileFactory, "thresholds", FileFactory.thresholds._replace(verified_bytes=0))
    storage = FileStorage(tmp_path)
    open_log(CONFIG, CLUSTER, storage, must_exist=False).close()
    for group in SHARDS:
        with closing(Store.open(storage.store(group), Owner(f"{CLUSTER:016x}", CONFIG.node, group))) as store:
            if group == FIRST_GROUP:
                store.write(some_delta(5))
    return storage


@pytest.mark.deep
def test_large_stores_are_verified_concurrently_and_a_damaged_one_is_set_aside(storage, monkeypatch):
    both_have_begun, names = threading.Barrier(len(SHARDS), timeout=60), []

    def watched(connection, name, *, scrubs):
        names.append(name)
        both_have_begun.wait()
        return verify(connection, name, scrubs=scrubs)

    async def start():
        replicas = replicas_of(storage)
        await replicas.open()
        damaged = {number: group.stats.damaged_stores for number, group in replicas.groups.items()}
        await replicas.close()
        return damaged

    monkeypatch.setattr("ostraka_server.disk.store.store.verify", watched)
    with closing(sqlite3.connect(storage.store(FIRST_GROUP).name)) as connection, connection:
        assert connection.execute("DELETE FROM kv").rowcount

    assert asyncio.run(start()) == {SYSTEM_GROUP: 0, FIRST_GROUP: 1}
    assert len(names) == len(SHARDS)
    assert (storage.path / f"group-{FIRST_GROUP}.db.damaged").exists()


def test_an_error_in_one_store_is_raised_after_all_threads_have_ended(storage):
    stores = {Owner("another cluster", CONFIG.node, group): storage.store(group) for group in SHARDS}

    with pytest.raises(ForeignStore):
        asyncio.run(verify_large_stores(storage, stores))
    assert "loading" not in {thread.name for thread in threading.enumerate()}
