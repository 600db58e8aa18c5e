"""Today's code verifies, reads, extends and restores a stored backup of every format."""

import asyncio
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

from ostraka._protocol.restore_names import ORIGIN_KEY
from ostraka.backup import _source as source
from ostraka.backup._schema import FORMAT
from ostraka.backup.reader import BackupReader
from ostraka.backup.restore import restore
from ostraka_server.base.levels import Level
from tests.client.backup.files import append, create, delete, sql, verified_cuts
from tests.e2e.harness import configured
from tests.repo.sources import ROOT
from tests.simulation.stack.simulator.cluster import run
from tests.upgrade import administered, backups, batched, releases, upgraded


@pytest.fixture(params=range(1, FORMAT + 1))
def stored(request, tmp_path):
    return backups.unpack(request.param, tmp_path)


def test_every_cut_has_what_its_cluster_returned(stored):
    path, cuts = stored
    assert verified_cuts(path) == [cut["rows"] for cut in cuts]
    with BackupReader(path) as backup:
        for cut, expected in zip(backup.cuts(), cuts, strict=True):
            remaining_s = {str(lease.id): lease.remaining_ms / 1000 for lease in backup.leases(cut)}
            assert remaining_s == pytest.approx(expected["remaining_s"], abs=30)
            owners = {lease.id: lease.owner for lease in backup.leases(cut)}
            assert owners == {each: backups.OWNER if each == backups.SHARED_LEASE else "" for each in owners}
            assert cut.position.revisions == expected["revisions"]
            assert backup.settings(cut) == backups.SETTINGS


def test_a_stored_backup_can_be_extended(stored):
    path, cuts = stored
    first, *others = cuts[-1]["rows"]
    append(path, [delete(first[0])])
    assert verified_cuts(path) == [*(cut["rows"] for cut in cuts), others]


@pytest.mark.deep
@pytest.mark.simulation
def test_a_stored_backup_can_be_restored(stored):
    path, cuts = stored

    async def scenario(cluster):
        client = cluster.client(timeout=20)
        with BackupReader(path) as backup:
            await restore(client, backup, backup.cut(1), wall=SimpleNamespace(unix_ms=lambda: backup.latest.time_ms))
            origin = bytes.fromhex(backup.meta["cluster_id"])
        assert [(*kv, (await client.read(kv.key)).lease) async for kv in client.range()] == cuts[0]["rows"]
        assert await client.ttl("session") == pytest.approx(backups.HOUR_S, abs=60)
        assert {each.lease: each.owner for each in await client.leases()}[backups.SHARED_LEASE] == backups.OWNER
        assert (await source.describe(client)).settings == backups.SETTINGS | {ORIGIN_KEY: origin}

    run(scenario, size=1)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("level", "kind", "cuts"),
    [
        pytest.param(*writer.values, kind, cuts, marks=writer.marks)
        for first, kind, cuts in [(Level.BACKUPS, administered, 2), (Level.CROSS_SHARD_BATCHES, batched, 1)]
        for writer in releases.writers(first)
    ],
)
def test_the_backup_of_a_release_restores_its_users_queues_and_keys(level, kind, cuts, tmp_path):
    contents = releases.unpack(releases.folder(level) / kind.BACKUP, tmp_path)
    path = tmp_path / "backup" / "backup.db"
    assert len(verified_cuts(path)) == cuts

    async def restore_and_verify(cluster):
        async with cluster.client(timeout=30.0) as client:
            await cluster.until_ready(client)
        async with cluster.client(timeout=30.0, token=contents["tokens"]["ada"]) as client:
            with BackupReader(path) as backup:
                await restore(client, backup, wall=SimpleNamespace(unix_ms=lambda: backup.latest.time_ms))
        await kind.verify_data(cluster, contents)

    with configured(tmp_path / "cluster", size=1, etcd=True) as cluster:
        cluster.start()
        asyncio.run(restore_and_verify(cluster))


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.parametrize("level", releases.writers(Level.QUOTAS))
def test_the_backup_of_a_release_restores_its_quotas_and_delayed_jobs(level, tmp_path):
    contents = releases.unpack(releases.folder(level) / upgraded.BACKUP, tmp_path)

    async def restore_and_verify(cluster):
        async with cluster.client(timeout=30.0) as client:
            await cluster.until_ready(client)
            with BackupReader(tmp_path / "backup" / "backup.db") as backup:
                await restore(client, backup, wall=SimpleNamespace(unix_ms=lambda: backup.latest.time_ms))
            await upgraded.verify_data(client, contents)
            await upgraded.verify_behavior(client, contents)

    with configured(tmp_path / "cluster", size=1) as cluster:
        cluster.start()
        asyncio.run(restore_and_verify(cluster))


def test_a_new_backup_has_the_tables_and_views_of_its_format(tmp_path):
    """The table `confirmations` is optional, and release 0.3 ignores it."""
    columns = """select m.name, c.name, c.type from sqlite_master m, pragma_table_info(m.name) c
        where m.type in ('table', 'view') and m.name != 'confirmations' order by m.name, c.cid"""
    create(tmp_path / "new.db")
    assert sql(tmp_path / "new.db", columns) == sql(backups.unpack(FORMAT, tmp_path)[0], columns)


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.ci
def test_the_previous_release_verifies_todays_backup(release, tmp_path):
    async def back_up(cluster):
        async with cluster.client(timeout=30.0) as client:
            await cluster.until_ready(client)
            await client.put("key", "value")

    path, old = tmp_path / "new.db", release.command_prefix
    command = sys.executable, "-m", "ostraka"
    with configured(tmp_path / "cluster", size=1) as cluster:
        cluster.start()
        asyncio.run(back_up(cluster))
        subprocess.run([*command, "--endpoints", cluster.endpoints[0], "backup", "create", path], check=True)
    assert sql(path, "select cut from confirmations") == [(1,)]
    verified = subprocess.run([*old, *command, "backup", "verify", path], check=True, capture_output=True, text=True)
    assert "is intact" in verified.stdout


def test_the_documented_queries_return_rows(stored):
    (examples,) = re.findall(r"```sql\n(.*?);\n```", (ROOT / "docs/reference/backup-format.md").read_text(), re.DOTALL)
    assert [len(sql(stored[0], example)) for example in examples.split(";\n")] == [2, 1, 1, 2, 8]
