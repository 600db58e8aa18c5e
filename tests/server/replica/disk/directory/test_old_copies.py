"""A node that starts from an old copy of its data directory stops, whichever peer it reaches first."""

from unittest.mock import patch

import pytest

from ostraka_server.replica.disk.directory.data_directory import DirectoryRefused
from ostraka_server.routing.gateway.routing import FIRST_GROUP, SYSTEM_GROUP
from ostraka_server.services.hosting.replicas import Replicas
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.disk import Disk
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation


@pytest.mark.deep
def test_log_writes_during_startup_do_not_disguise_an_old_copy_at_this_or_the_next_start() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, node = cluster.client(), cluster.nodes[1]
        await client.put("a", "1")
        await cluster.until_caught_up()
        old = node.disk.copy()
        await client.put("a", "2")
        await cluster.until_caught_up()
        await cluster.sleep(1.0)
        newest, open_replicas = node.up.replicas.log.sequence, Replicas.open

        async def open_and_write(replicas: Replicas) -> None:
            await open_replicas(replicas)
            while replicas.log.sequence < newest:  # as each truncation does
                replicas.log._append([])

        node.kill()
        new, node.disk = node.disk, old
        node.watch.distrust(node.name)
        for _ in range(2):
            with patch.object(Replicas, "open", open_and_write):
                node.start()
                await cluster.until(lambda: node.life is None, 5.0)
            assert isinstance(node.ended_by, DirectoryRefused)
            assert "is an old copy" in str(node.ended_by)

        node.disk = new
        node.watch.trust(node.name)
        node.start()
        await client.put("a", "3")
        await cluster.until_caught_up()
        assert node.serves

    run(scenario)


async def _outdated_copy(cluster: Cluster, node: Host) -> Disk:
    """Copy the node's disk, and then make the node vote for a write that the copy lacks."""
    await cluster.sleep(2.0)  # The elections end, so that followers exchange no more consensus messages.
    copy = node.disk.copy()
    await cluster.client().put("a", "1")
    await cluster.until_caught_up()
    await cluster.sleep(2.0)
    return copy


async def _crash_and_reconnect(cluster: Cluster, node: Host) -> None:
    node.kill(power_loss=True)
    node.start()
    await cluster.sleep(3.0)


async def _assert_rejected(cluster: Cluster, node: Host, copy: Disk) -> None:
    """Start the node from the copy, and check that it stops without having promised or accepted anything."""
    node.disk = copy
    node.watch.distrust(node.label)
    with patch.object(Replicas, "receive", autospec=True) as receive:
        node.start()
        await cluster.until(lambda: node.life is None, 5.0)
    assert isinstance(node.ended_by, DirectoryRefused)
    assert "is an old copy" in str(node.ended_by)
    others = [each.up.replicas for each in cluster.alive]
    assert all(call.args[0] in others for call in receive.call_args_list)


@pytest.mark.deep
@pytest.mark.parametrize("size", [3, 5])
def test_the_evidence_survives_when_the_other_nodes_crash_one_after_another(size: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        node = cluster.followers[0]
        copy = await _outdated_copy(cluster, node)
        node.kill()
        for other in cluster.alive:
            await _crash_and_reconnect(cluster, other)
        await _assert_rejected(cluster, node, copy)

    run(scenario, size=size)


@pytest.mark.deep
def test_a_follower_detects_the_old_copy_of_another_follower() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.sleep(2.0)
        await cluster.client().transfer_leader(FIRST_GROUP, "n1")
        await cluster.client().transfer_leader(SYSTEM_GROUP, "n1")
        leader, node, _ = cluster.nodes
        copy = await _outdated_copy(cluster, node)
        leader.kill()
        node.kill()
        await _assert_rejected(cluster, node, copy)

    run(scenario)


@pytest.mark.deep
def test_a_new_node_detects_the_old_copy_of_a_node_that_it_has_never_met() -> None:
    async def scenario(cluster: Cluster) -> None:
        node = cluster.followers[0]
        copy = await _outdated_copy(cluster, node)
        node.kill()
        founders, new = cluster.alive, cluster.join()
        await cluster.sleep(3.0)
        await cluster.client().add_node(new.name, wait=False)
        await cluster.until_serves(new)
        await cluster.sleep(3.0)
        for founder in founders:
            founder.kill()
        await _assert_rejected(cluster, node, copy)

    run(scenario)


@pytest.mark.deep
def test_relayed_evidence_of_its_current_process_does_not_stop_a_node() -> None:
    async def scenario(cluster: Cluster) -> None:
        node, late = cluster.followers
        late.kill()
        await _crash_and_reconnect(cluster, node)
        client = cluster.client()
        await client.put("a", "1")
        cluster.wires.isolate([node.number], [late.number], 3.0)
        late.start()
        await cluster.until(lambda: node.life is None or node.up.node.peers.hears(late.name), 10.0)
        await client.put("a", "2")
        await cluster.until_caught_up()
        assert all(cluster.serving)

    run(scenario)
