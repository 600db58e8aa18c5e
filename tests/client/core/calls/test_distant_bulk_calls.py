"""Bulk calls and tools need few round trips to a distant cluster, and keep their batches small on a nearby one.

The initial sizes are lowered, so that little data takes `BATCHES` of them.
"""

import io
from contextlib import contextmanager
from random import Random

import pytest

from ostraka._core.calls import bulk, scan
from ostraka._protocol.feed import feed
from ostraka.backup import _pages as pages
from ostraka.backup import _restore_steps as restore_steps
from ostraka.errors import DeadlineExceeded
from ostraka_cli.common.formats.reader import read_records
from ostraka_cli.common.formats.records import encode_record
from ostraka_cli.etcd import importer, source
from ostraka_cli.transfer import load, load_writer
from ostraka_server.services.status import node_load
from tests.cli.etcd.fake_etcd import FakeEtcd
from tests.simulation.stack.helpers.backups import create, directly, restore_into, update, values_of_cuts, write_backup
from tests.simulation.stack.helpers.membership import ready
from tests.simulation.stack.simulator.cluster import run
from tests.simulation.stack.simulator.sites import Distance

pytestmark = pytest.mark.simulation

FAR = Distance(0.12)
KEYS = 8
BATCHES = 80
ITEMS = {b"k%04d" % number: b"%d" % number for number in range(BATCHES * KEYS)}


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch):
    monkeypatch.setattr(scan, "PAGE_KEYS", KEYS)
    monkeypatch.setattr(pages, "PAGE_KEYS", KEYS)
    monkeypatch.setattr(feed, "INITIAL_PAGE_KEYS", KEYS)
    monkeypatch.setattr(source, "PAGE_KEYS_MAX", KEYS)
    monkeypatch.setattr(restore_steps, "BATCH_BYTES_MAX", 256)


@contextmanager
def round_trips(cluster, *, at_most):
    began = cluster.now
    yield
    assert (cluster.now - began) / FAR.round_trip_s <= at_most


async def filled(cluster):
    client = await ready(cluster)
    await client.put_many(ITEMS)
    return client


@pytest.mark.deep
def test_put_many_get_many_and_delete_many(monkeypatch):
    monkeypatch.setattr(node_load, "SLOW_SYNC_S", 1e-6)  # Large batches make a real disk count as fully utilized.

    async def scenario(cluster):
        client = await filled(cluster)
        monkeypatch.setattr(bulk, "WINDOW_KEYS", KEYS)
        repeating = [(b"k%04d" % (number % 97), b"%d" % number) for number in range(len(ITEMS))]

        with round_trips(cluster, at_most=BATCHES / 2):
            await client.put_many(repeating)
        with round_trips(cluster, at_most=BATCHES * 0.6):
            assert {row.key: row.value for row in await client.get_many(ITEMS)} == ITEMS | dict(repeating)
        with round_trips(cluster, at_most=BATCHES / 2):
            assert await client.delete_many(ITEMS) == len(ITEMS)

    run(scenario, distance=FAR)


@pytest.mark.deep
def test_windows_do_not_grow_on_a_slow_cluster_nearby(monkeypatch):
    async def scenario(cluster):
        client = await filled(cluster)
        monkeypatch.setattr(bulk, "WINDOW_KEYS", KEYS)
        taken_at = []

        await client.put_many((key, taken_at.append(cluster.now) or bytes(4000)) for key in list(ITEMS)[: 8 * KEYS])
        assert len(set(taken_at)) == 8

    run(scenario, distance=Distance(0.001, 1e6))


@pytest.mark.deep
def test_only_a_grown_window_of_get_many_outlasts_its_timeout(monkeypatch):
    async def scenario(cluster):
        client = await ready(cluster)
        items = {str(number): bytes(10_000) for number in range(40)}
        await client.put_many(items)

        with pytest.raises(DeadlineExceeded):
            await client.get_many(items, timeout=1.5)

        monkeypatch.setattr(bulk, "WINDOW_KEYS", 5)
        monkeypatch.setattr(bulk.WindowSize, "is_full", lambda *_: False)
        assert [row.value for row in await client.get_many(items, timeout=1.5)] == list(items.values())

    run(scenario, distance=FAR)


@pytest.mark.deep
def test_a_scan_reads_ahead_and_keeps_its_page_size():
    async def scenario(cluster):
        rows = (await filled(cluster)).range(page_size=KEYS, limit=len(ITEMS) - 3)
        found = []
        with round_trips(cluster, at_most=BATCHES / 3):
            while not rows.ended:
                found.append(await rows.page())

        assert [row.key for page in found for row in page] == list(ITEMS)[:-3]
        assert max(map(len, found)) == KEYS

    run(scenario, distance=FAR)


@pytest.mark.deep
def test_the_initial_state_of_a_watch():
    async def scenario(cluster):
        client = await filled(cluster)
        with round_trips(cluster, at_most=BATCHES / 2):
            async with client.watch(prefix="k", initial=True) as watch:
                assert [(await anext(watch)).key for _ in ITEMS] == list(ITEMS)

    run(scenario, distance=FAR)


@pytest.mark.deep
def test_a_backup(tmp_path):
    async def scenario(cluster):
        client = await filled(cluster)
        with round_trips(cluster, at_most=BATCHES * 0.75):
            await create(client, tmp_path / "backup.db")

    run(scenario, distance=FAR)
    assert values_of_cuts(tmp_path / "backup.db") == [ITEMS]


@pytest.mark.deep
def test_an_update_of_a_backup(tmp_path):
    changes = dict.fromkeys(Random(0).sample(list(ITEMS), 2 * BATCHES), bytes(12_000))

    async def scenario(cluster):
        client = await filled(cluster)
        await create(client, tmp_path / "backup.db")
        await client.put_many(changes)
        with round_trips(cluster, at_most=BATCHES * 1.25):
            await update(client, tmp_path / "backup.db")

    run(scenario, distance=FAR)
    assert values_of_cuts(tmp_path / "backup.db") == [ITEMS, ITEMS | changes]


@pytest.mark.deep
def test_a_restore(tmp_path):
    async def scenario(cluster):
        client = await ready(cluster)
        path = write_backup(tmp_path / "backup.db", [(*item, 2, 2, 1, 0) for item in ITEMS.items()])
        with round_trips(cluster, at_most=BATCHES * 1.5):
            await restore_into(cluster, path)
        assert await client.count() == len(ITEMS)

    run(scenario, distance=FAR)


@pytest.mark.deep
def test_an_import_from_a_distant_etcd(monkeypatch):
    async def scenario(cluster):
        async def delayed(*arguments, **options):
            await cluster.sleep(FAR.round_trip_s)
            return await FakeEtcd.unary(etcd, *arguments, **options)

        etcd = FakeEtcd()
        etcd.unary = delayed
        etcd.leases = dict.fromkeys(range(1, 2 * BATCHES), (600, 600))
        for item in ITEMS.items():
            etcd.put(*item)
        client = await ready(cluster)
        await client.enable_etcd("e/")

        with round_trips(cluster, at_most=BATCHES * 0.75):
            imported = await importer.import_etcd(client, etcd.client(client.process.clock))
        assert (imported.keys, imported.leases) == (len(ITEMS), len(etcd.leases))

    monkeypatch.setattr(source, "LEASE_READS_MAX", 2)
    monkeypatch.setattr(restore_steps, "BATCH_BYTES_MAX", 8192)
    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("overwrite", [False, True])
def test_a_load(monkeypatch, overwrite):
    async def scenario(cluster):
        client = await filled(cluster)
        records = [(b"k%04d" % (number % 300), b"%d" % number) for number in range(len(ITEMS))]
        if not overwrite:
            records = [(b"new/" + key, value) for key, value in ITEMS.items()]
        file = io.BytesIO(b"".join(encode_record(*record) for record in records))

        with round_trips(cluster, at_most=BATCHES * 0.75):
            options = load_writer.WriteOptions(overwrite=overwrite)
            await load.store_records(
                client, read_records(file, None, print), options, client.process.clock, lambda _: None
            )
        assert {row.key: row.value async for row in client.range()} == ITEMS | dict(records)

    monkeypatch.setattr(load_writer, "CALLERS", KEYS)
    monkeypatch.setattr(load, "in_daemon_thread", directly)
    run(scenario, distance=FAR)
