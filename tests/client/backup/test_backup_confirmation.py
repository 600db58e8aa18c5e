"""A backup records whether a second replica has confirmed its rows, and fails if the replicas contradict them."""

from pathlib import Path

import pytest

from ostraka.backup._confirmation import BackupContradicted
from ostraka.backup.errors import BackupDamaged
from ostraka.backup.model import Confirmation
from ostraka.backup.reader import BackupReader
from tests.client.backup.files import contents, sql
from tests.simulation.stack.helpers.backups import create, update
from tests.simulation.stack.helpers.consistency_checks import ALERT_ONLY, KEYS, corrupt, run
from tests.simulation.stack.simulator.cluster import Cluster

pytestmark = pytest.mark.simulation


def confirmations(path: Path) -> list[Confirmation]:
    with BackupReader(path) as backup:
        return [cut.confirmation for cut in backup.cuts()]


@pytest.mark.deep
def test_each_cut_records_its_confirmation_even_in_a_file_of_release_0_3(tmp_path: Path) -> None:
    path = tmp_path / "backup.db"

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        assert (await create(client, path)).cut.confirmation == (True, "", "")
        sql(path, "DROP TABLE confirmations")
        await client.split(KEYS[10])
        await client.put(KEYS[20], "new", ttl=100)
        await update(client, path)
        await update(client, path, should_confirm=False)
        cluster.followers[0].kill()
        await cluster.sleep(10)
        began = cluster.now
        await update(client, path)
        assert cluster.now - began < 3

    run(scenario)
    assert [each.is_confirmed for each in confirmations(path)] == [False, True, False, True]
    sql(path, "UPDATE confirmations SET cut = 3 WHERE cut = 2")
    with pytest.raises(BackupDamaged, match="confirmation of cut 3"):
        confirmations(path)


@pytest.mark.deep
def test_the_rows_of_a_diverged_replica_are_not_saved(tmp_path: Path) -> None:
    path = tmp_path / "backup.db"

    async def scenario(cluster: Cluster) -> None:
        client, (odd, other) = cluster.client(), cluster.followers
        corrupt(cluster, odd)
        result = await create(cluster.client_through(other), path)
        assert result.cut.confirmation == (True, "", f"shard 1 has other rows on {odd.name}")
        before = contents(tmp_path)
        with pytest.raises(BackupContradicted, match=odd.name):
            await create(cluster.client_through(odd), path)
        other.kill()
        with pytest.raises(BackupContradicted, match="majority"):
            await update(client, path)
        assert contents(tmp_path) == before

    run(scenario, ALERT_ONLY)
