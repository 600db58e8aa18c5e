"""Today's code verifies, reads, extends and restores a stored backup of every format."""

from __future__ import annotations

import re
from types import SimpleNamespace

import pytest

from ostraka.backup import source
from ostraka.backup.reader import BackupReader
from ostraka.backup.restore import restore
from ostraka.backup.schema import FORMAT
from tests.backup.files import append, create, delete, sql, verified_cuts
from tests.repo.sources import ROOT
from tests.simulation.stack.cluster import run
from tests.upgrade import backups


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


@pytest.mark.simulation
def test_a_stored_backup_can_be_restored(stored):
    path, cuts = stored

    async def scenario(cluster):
        client = cluster.client(timeout=20)
        with BackupReader(path) as backup:
            await restore(client, backup, backup.cut(1), wall=SimpleNamespace(unix_ms=lambda: backup.latest.time_ms))
        assert [(*kv, (await client.read(kv.key)).lease) async for kv in client.range()] == cuts[0]["rows"]
        assert await client.ttl("session") == pytest.approx(backups.HOUR_S, abs=60)
        assert {each.lease: each.owner for each in await client.leases()}[backups.SHARED_LEASE] == backups.OWNER
        assert (await source.describe(client)).settings == backups.SETTINGS

    run(scenario, size=1)


def test_a_new_backup_has_the_tables_and_views_of_its_format(tmp_path):
    columns = """select m.name, c.name, c.type from sqlite_master m, pragma_table_info(m.name) c
        where m.type in ('table', 'view') order by m.name, c.cid"""
    create(tmp_path / "new.db")
    assert sql(tmp_path / "new.db", columns) == sql(backups.unpack(FORMAT, tmp_path)[0], columns)


def test_the_documented_queries_return_rows(stored):
    (examples,) = re.findall(r"```sql\n(.*?);\n```", (ROOT / "docs/backup-format.md").read_text(), re.DOTALL)
    assert [len(sql(stored[0], example)) for example in examples.split(";\n")] == [2, 1, 1, 2, 8]
