"""A running client follows a finished restore of its own cluster, and no other cluster. These are whole nodes."""

from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest

from ostraka._transport.identity import OneCluster
from ostraka.errors import ConnectionLost, RestoreIncomplete
from ostraka_server.base.config import Member
from tests.simulation.stack.checkers.observer import Watch
from tests.simulation.stack.helpers.backups import ROWS, before_each_step, create, restore_into, write_backup
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient, run

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

KEY, VALUE = ROWS[0][:2]


def backup_of(cluster_id: int, directory: Path) -> Path:
    return write_backup(directory / f"{cluster_id}.db", meta={"cluster_id": f"{cluster_id:016x}"})


async def form_again(cluster: Cluster) -> int:
    """Replace the only node by one that forms an empty cluster at the same address. Return the new cluster's id."""
    (old,) = cluster.nodes
    cluster.watch = Watch(cluster.trace)  # The checkers follow one cluster.
    cluster.wipe(old, join=(), members=(Member("n1", old.config.listen_replica, old.config.listen_client),))
    operator = cluster.client(old.address)
    formed = await operator.init_cluster()
    await cluster.until(lambda: bool(cluster.admitted), 10.0)
    return formed.header.cluster


async def expect_no_contact(client: SimulatedClient, remedy: str = "follow_new_cluster") -> None:
    with pytest.raises(ConnectionLost, match=f"belongs to another cluster.*{remedy}"):
        await client.put("payments/17", "made", if_absent=True, timeout=15)


async def fail_before_finish(step: str) -> None:
    if step == "restore_finish":
        raise ConnectionLost("the test has interrupted the restore")


def test_a_client_follows_a_restore_of_its_cluster_once_it_has_finished(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.put("payments/17", "made")
        file = backup_of((await client.members()).header.cluster, tmp_path)

        # The second round is an operator who starts again, for example to restore another cut.
        for _ in range(2):
            restored_id = await form_again(cluster)
            await expect_no_contact(client)
            with before_each_step(fail_before_finish), pytest.raises(RestoreIncomplete):
                await restore_into(cluster, file)
            await expect_no_contact(client, remedy="when `ostraka restore` has finished")

            await restore_into(cluster, file)
            assert (await client.get(KEY, timeout=15)).value == VALUE
            assert (await client.members()).header.cluster == restored_id

    run(scenario, size=1)


@pytest.mark.parametrize("second", ["the same file", "a backup of the restored cluster"])
def test_clients_of_every_age_follow_a_repeated_restore(tmp_path: Path, second: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        oldest = cluster.client()
        file = backup_of((await oldest.members()).header.cluster, tmp_path)

        # The oldest client cannot reach the first restored cluster, and the newer one knows no other.
        with patch.object(OneCluster, "follow", AsyncMock(return_value=False)):
            await form_again(cluster)
            await restore_into(cluster, file)
            newer = cluster.client()
            assert (await newer.get(KEY)).value == VALUE
            if second != "the same file":
                await create(newer, file := tmp_path / "second.db")
            await form_again(cluster)

        await expect_no_contact(newer)
        await restore_into(cluster, file)
        for client in (oldest, newer):
            assert (await client.get(KEY, timeout=15)).value == VALUE

    run(scenario, size=1)


@pytest.mark.parametrize("is_restored", [False, True], ids=["formed", "restored"])
def test_a_client_does_not_follow_a_restore_of_another_cluster(tmp_path: Path, is_restored: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        if is_restored:
            await restore_into(cluster, backup_of(1, tmp_path))
        client = cluster.client()
        await client.get(KEY)
        await form_again(cluster)
        await restore_into(cluster, backup_of(2, tmp_path))
        await expect_no_contact(client)

    run(scenario, size=1)
