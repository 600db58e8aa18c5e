"""A running client follows a finished restore of its own cluster, and no other cluster. These are whole nodes."""

from pathlib import Path

import pytest

from ostraka.errors import ConnectionLost, RestoreIncomplete
from ostraka_server.config import Member
from tests.simulation.stack.checkers.observer import Watch
from tests.simulation.stack.helpers.backups import ROWS, before_each_step, restore_into, write_backup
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


async def expect_no_contact(client: SimulatedClient) -> None:
    with pytest.raises(ConnectionLost, match="belongs to another cluster"):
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
            await expect_no_contact(client)

            await restore_into(cluster, file)
            assert (await client.get(KEY, timeout=15)).value == VALUE
            assert (await client.members()).header.cluster == restored_id

    run(scenario, size=1)


def test_a_client_does_not_follow_a_restore_of_another_cluster(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        own_id = (await client.members()).header.cluster
        await form_again(cluster)
        await restore_into(cluster, backup_of(own_id ^ 1, tmp_path))
        await expect_no_contact(client)

    run(scenario, size=1)
