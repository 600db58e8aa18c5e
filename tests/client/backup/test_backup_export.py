"""A backup in storage order has exactly the rows of its cut, whatever happens between two of its requests."""

import errno
from random import Random

import pytest

from ostraka._core.calls.caller import ClusterCaller
from ostraka.backup import _export as export
from ostraka.backup import _pages as pages
from ostraka.backup import _spool as spool
from ostraka.backup._source import READ_REPLICA_STORAGE
from ostraka.backup.job import Observer
from ostraka.backup.reader import BackupReader
from ostraka.backup.verification import verify
from ostraka.errors import Retryable
from ostraka_server.replica.disk.store import Store
from tests.simulation.stack.helpers.backups import create
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation

KEYS = [b"key %02d" % number for number in range(40)]
SIZES = {
    "ostraka.backup._export.KEYS_MIN": 0,
    "ostraka.backup._export.BUCKET_IDS": 8,
    "ostraka.backup._spool.FILES_MAX": 2,
    "ostraka.backup._spool.BUFFER_BYTES_MAX": 3000,
    "ostraka_server.services.consistency.hashing.KEYS_MAX": 10,
    "ostraka_server.services.cluster.storage_reads.STEPS_MAX": 2,
    "ostraka_server.services.cluster.storage_reads.LOCATED_KEYS": 4,
    "ostraka_server.services.cluster.storage_reads.READ_ROWS": 3,
    "ostraka_server.replica.disk.store.storage_order.READ_BYTES_MAX": 1000,
    "ostraka_server.replica.disk.store.past.CHANGED_BLOCKS_MAX": 1,
}


async def nothing(cluster, client, request):
    pass


@pytest.fixture
def back_up(monkeypatch, tmp_path):
    """A function that creates and checks a backup, and returns the keys that were read in key order."""
    for name, size in SIZES.items():
        monkeypatch.setattr(name, size)
    call_node = ClusterCaller.call_node
    read_rows = pages._read_rows
    in_key_order = []

    async def reading(*arguments):
        page = await read_rows(*arguments)
        in_key_order.extend(kv.key for kv in page.kvs)
        return page

    def back_up(before_request=nothing, seed=1):
        async def scenario(cluster: Cluster) -> None:
            client = cluster.client()
            expected = await fill(client, Random(seed))

            async def calling(caller, address, method, request, **options):
                if method is READ_REPLICA_STORAGE:
                    await before_request(cluster, client, request)
                return await call_node(caller, address, method, request, **options)

            monkeypatch.setattr(ClusterCaller, "call_node", calling)
            monkeypatch.setattr(pages, "_read_rows", reading)
            progress = []
            result = await create(client, tmp_path / "backup.db", observer=Observer(advance=progress.append))

            with BackupReader(tmp_path / "backup.db") as backup:
                verify(backup)
                assert [tuple(row) for row in backup.rows(backup.latest)] == expected
            assert result.cut.confirmation[0]
            assert sum(progress) == len(KEYS) or in_key_order
            assert [each.name for each in tmp_path.iterdir()] == ["backup.db"]

        run(scenario, seed=seed)
        return in_key_order

    return back_up


async def fill(client, random):
    """Write the keys in random order, with copied, referenced and leased values, and return their rows."""
    lease = client.lease(3600)
    await lease.grant(renew=False)
    rows = []
    for key in random.sample(KEYS, len(KEYS)):
        value = random.randbytes(random.choice((0, 10, 4200)))
        is_leased = random.random() < 0.5
        revision = (await client.put(key, value, lease=lease if is_leased else None)).revision
        rows.append((key, value, revision, revision, 1, lease.id if is_leased else 0))
    return sorted(rows)


@pytest.mark.deep
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.deep) for seed in range(2, 6))])
def test_writes_deletes_and_flushes_during_an_export_need_no_read_in_key_order(back_up, seed):
    random = Random(seed)

    async def change(cluster, client, request):
        await client.put(random.choice(KEYS), "new", ttl=random.choice((None, 600)))
        await client.delete(random.choice(KEYS))
        if random.random() < 0.5:
            for node in cluster.nodes:
                node.up.replicas.hosted[1].flusher.hurry()
            await cluster.sleep(0.05)

    assert back_up(change, seed) == []


@pytest.mark.deep
def test_a_split_during_an_export_loses_no_row(back_up):
    splits = [KEYS[15]]

    async def split(cluster, client, request):
        if request.rows.ids and splits:
            await client.split(splits.pop())
        await cluster.sleep(2.0 if request.rows.ids else 0.0)

    assert set(back_up(split)) > set(KEYS[15:]), "the range that spans the split is incomplete too"


@pytest.mark.deep
def test_an_export_continues_after_a_restart_of_its_replica(back_up):
    followers = []

    async def restart(cluster, client, request):
        if request.rows.ids and not followers:
            followers.extend(cluster.followers)
            for node in followers:
                await node.stop()
            for node in followers:
                node.start()

    assert back_up(restart) == []


@pytest.mark.deep
def test_a_replica_that_stays_unavailable_ends_only_the_export(back_up):
    async def fail(cluster, client, request):
        if request.HasField("history"):
            await cluster.sleep(export.TIMEOUT_S)
            raise Retryable("the node does not respond")

    assert back_up(fail) == KEYS


@pytest.mark.deep
def test_only_a_range_with_a_wrong_row_is_read_again(back_up, monkeypatch):
    read_located = Store.read_located

    def with_wrong_value(store, ids):
        rows, unread = read_located(store, ids)
        return [row._replace(value=b"wrong") if row.key == KEYS[15] else row for row in rows], unread

    monkeypatch.setattr(Store, "read_located", with_wrong_value)
    again = back_up()

    # A range has about 10 keys. Its bounds depend on the state of the replica that has summed it.
    first = KEYS.index(again[0])
    assert KEYS[15] in again and again == KEYS[first : first + len(again)]
    assert len(again) < 2 * 10


@pytest.mark.deep
def test_ranges_that_are_too_large_are_read_in_key_order(back_up, monkeypatch):
    monkeypatch.setattr(export, "RANGE_BYTES_MAX", 13_000)
    assert 0 < len(back_up()) < len(KEYS)


@pytest.mark.deep
def test_a_backup_needs_no_temporary_files(back_up, monkeypatch):
    def fail(**options):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(spool, "TemporaryFile", fail)
    assert back_up() == KEYS
