"""Nodes balance the leadership of shards, but respect manual transfers and full disks."""

from types import SimpleNamespace

import pytest

from ostraka.v1.cluster_pb2 import StatusResponse
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.services.cluster import leader_balancer
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation


def led_by(node):
    return [group.shard for group in node.up.replicas.groups.values() if group.leads and group.id != SYSTEM_GROUP]


async def six_shards(cluster, client):
    for key in "bcdef":
        await client.split(key)
    await shared_by(cluster, cluster.nodes)


async def shared_by(cluster, nodes):
    await cluster.until(lambda: all(len(led_by(node)) == 6 // len(nodes) for node in nodes), 90.0)
    await cluster.sleep(0.5)


@pytest.mark.deep
def test_a_manually_drained_node_stays_drained_for_a_while(monkeypatch):
    monkeypatch.setattr(leader_balancer, "UNLOADED_S", 30.0)
    monkeypatch.setattr(leader_balancer, "COOLDOWN_S", 5.0)

    async def scenario(cluster: Cluster) -> None:
        client, drained, (named, other) = cluster.client(), cluster.must_lead, cluster.followers
        await six_shards(cluster, client)
        for shard in (moved := led_by(drained)):
            await client.transfer_leader(shard, named.name)
        await cluster.sleep(20.0)
        assert [len(led_by(node)) for node in (drained, named, other)] == [0, 3, 3]
        assert set(moved) < set(led_by(named))
        await shared_by(cluster, cluster.nodes)

    run(scenario)


@pytest.mark.deep
def test_the_balancer_does_not_move_a_manually_transferred_shard():
    async def scenario(cluster: Cluster) -> None:
        client, named, (one, other) = cluster.client(), cluster.must_lead, cluster.followers
        await six_shards(cluster, client)
        assert min(led_by(one)) < min(led_by(named))  # By number, the balancer would choose this shard.
        await cluster.sleep(leader_balancer.COOLDOWN_S)
        for shard in (moved := led_by(one)):
            await client.transfer_leader(shard, named.name)
        await shared_by(cluster, (named, other))
        assert set(moved) < set(led_by(named))

    run(scenario)


@pytest.mark.deep
def test_a_node_that_would_reject_writes_gets_no_shards_until_it_has_space():
    async def scenario(cluster: Cluster) -> None:
        client, first, (full, other) = cluster.client(), cluster.must_lead, cluster.followers
        await six_shards(cluster, client)
        reserve = full.up.replicas.reserve
        full.fill_disk()
        await cluster.until(lambda: reserve.refusal is not None, 2.0)
        cluster.cut_off([full], 5.0)  # Other nodes are elected.
        await shared_by(cluster, (first, other))
        await cluster.sleep(20.0)
        assert led_by(full) == []
        full.free_disk()
        await shared_by(cluster, cluster.nodes)

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("is_disk_full", [False, True], ids=["balancing", "full disk"])
def test_a_node_that_is_not_ready_gets_shards_only_from_a_leader_that_must_leave(monkeypatch, is_disk_full):
    async def not_ready(*_):
        return StatusResponse(ready=False)

    async def scenario(cluster: Cluster) -> None:
        client, leader = cluster.client(), cluster.must_lead
        with monkeypatch.context() as patch:
            patch.setattr(leader_balancer, "STATUS", SimpleNamespace(call=not_ready))
            for key in "bc":
                await client.split(key)
            if is_disk_full:
                leader.fill_disk()
            await cluster.sleep(8.0)
            assert len(led_by(leader)) == (0 if is_disk_full else 3)
        await cluster.until(lambda: len(led_by(leader)) <= 1, 2 * leader_balancer.DECLINED_S)

    run(scenario)


@pytest.mark.deep
def test_a_node_with_a_full_disk_transfers_its_leadership_so_that_writes_continue():
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await six_shards(cluster, client)
        full = next(node for node in cluster.nodes if node.up.replicas.groups[SYSTEM_GROUP].leads)
        full.fill_disk()
        await cluster.until(lambda: not any(group.leads for group in full.up.replicas.groups.values()), 6.0)
        for key in "abcdef":
            assert (await client.put(key, "v")).revision

    run(scenario)


@pytest.mark.deep
def test_nodes_that_are_all_full_keep_their_shards():
    async def scenario(cluster: Cluster) -> None:
        await six_shards(cluster, cluster.client())
        for node in cluster.nodes:
            node.fill_disk()
        await cluster.sleep(2.0)
        groups = cluster.nodes[0].up.replicas.groups.values()
        ballots = [group.replica.ballot for group in groups]
        await cluster.sleep(25.0)
        assert [group.replica.ballot for group in groups] == ballots

    run(scenario)


@pytest.mark.deep
def test_a_drained_node_that_is_given_a_shard_gets_its_share_again():
    async def scenario(cluster: Cluster) -> None:
        client, drained, (named, _) = cluster.client(), cluster.must_lead, cluster.followers
        await six_shards(cluster, client)
        for shard in led_by(drained):
            await client.transfer_leader(shard, named.name)
        await cluster.sleep(5.0)
        await client.transfer_leader(shard, drained.name)
        await shared_by(cluster, cluster.nodes)
        assert not (await client.status(drained.address)).declines_shards

    run(scenario)


@pytest.mark.deep
def test_a_status_from_another_cluster_is_not_used(monkeypatch):
    async def foreign(*_):
        return StatusResponse(header={"cluster": 7}).SerializeToString()

    async def scenario(cluster: Cluster) -> None:
        client, leader = cluster.client(), cluster.must_lead
        transport = leader.up.serving.control.balancer._transport
        assert transport.cluster == leader.up.replicas.cluster
        with monkeypatch.context() as patch:
            patch.setattr(transport, "_transport", SimpleNamespace(unary=foreign))
            for key in "bc":
                await client.split(key)
            await cluster.sleep(5.0)
            assert len(led_by(leader)) == 3
        await cluster.until(lambda: len(led_by(leader)) == 1, 2 * leader_balancer.DECLINED_S)

    run(scenario)


@pytest.mark.deep
def test_a_node_that_was_not_ready_is_reported_once_if_it_declines_for_another_reason(monkeypatch, caplog):
    status = StatusResponse(ready=False)

    async def call(*_):
        return status

    def warnings():
        return sum("cannot transfer a shard's leadership" in message for message in caplog.messages)

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        for key in "bc":
            await client.split(key)
        await cluster.sleep(2 * leader_balancer.DECLINED_S)
        assert warnings() == 0
        status.declines_shards = True
        await cluster.sleep(3 * leader_balancer.DECLINED_S)
        assert warnings() == len(cluster.followers)

    monkeypatch.setattr(leader_balancer, "STATUS", SimpleNamespace(call=call))
    run(scenario)
