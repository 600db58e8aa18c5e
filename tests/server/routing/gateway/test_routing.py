"""Whole nodes serve requests for shards that they do not host, cannot reach directly, or that are slow."""

import asyncio

import pytest

from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.replica.calls.conditions import is_overloaded
from ostraka_server.routing.gateway.routing import ShardDescriptor
from tests.server.replica.shard.calls import get
from tests.server.rules.machine.commands import put, txn
from tests.simulation.stack.checkers.health import DETECTION_S
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host

pytestmark = [pytest.mark.simulation, pytest.mark.deep]


async def two_shards(cluster: Cluster) -> None:
    """Node n1 leads the keys below "m", and n2 leads the others."""
    client = cluster.client()
    await client.split("m")
    for shard in (1, 2):
        await client.transfer_leader(shard, f"n{shard}")
    await cluster.sleep(1.0)


def submit(node: Host, command: Command, timeout_ms: int = 5000) -> asyncio.Future[Reply]:
    """Submit a command directly to a node's gateway, so that no SDK can choose a better node."""
    reply: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
    node.process.call(node.up.gateway.submit, command.SerializeToString(), timeout_ms, reply.set_result)
    return reply


async def assert_serves_both_shards(node: Host) -> None:
    assert (await submit(node, put(b"z", b"1"))).HasField("put")
    assert (await submit(node, get(b"z"))).get.kv.value == b"1"
    assert (await submit(node, txn(then=[put(b"a", b"2"), put(b"z", b"2")]))).txn.succeeded
    assert [(await submit(node, get(key))).get.kv.value for key in (b"a", b"z")] == [b"2", b"2"]
    assert (await submit(node, Command(range={"key": b"a", "range_end": b"zz"}))).range.count == 2


@pytest.mark.parametrize("number", [1, 3], ids=["at the coordinator", "elsewhere"])
def test_a_node_serves_a_shard_of_which_it_has_only_a_descriptor(number: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await two_shards(cluster)
        node = cluster.nodes[number - 1]
        local, stats = node.up.gateway.backend.shards.local, node.up.replicas.groups[2].stats
        local.groups = {group: replica for group, replica in local.groups.items() if group != 2}
        node.up.gateway.backend.shards._executor._groups = local.groups
        local.table.update(ShardDescriptor(local.table.shard(2), 1, ("n2",), "n2"))
        await assert_serves_both_shards(node)
        assert stats.reads == 0

    run(scenario)


@pytest.mark.parametrize("links", [[(1, 2)], [(2, 1)], [(1, 2), (2, 1)]], ids=str)
def test_every_node_serves_every_shard_while_a_link_is_down_and_afterwards(links: list[tuple[int, int]]) -> None:
    async def scenario(cluster: Cluster) -> None:
        await two_shards(cluster)
        cluster.wires.cut(links, 10.0)
        for _ in range(2):
            await cluster.sleep(DETECTION_S + 1.0)
            for node in cluster.nodes:
                await assert_serves_both_shards(node)
        assert not any(node.up.node.links.relays(None) for node in cluster.nodes)

    run(scenario)


@pytest.mark.parametrize("trouble", ["slow", "leaderless"])
@pytest.mark.parametrize("value_bytes", [1, 10_000])
def test_a_backlog_for_one_shard_does_not_delay_another(trouble: str, value_bytes: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await two_shards(cluster)
        node, leader = cluster.nodes[0], cluster.nodes[1].up.replicas.groups[2]
        if trouble == "slow":
            cluster.nodes[1].up.gateway.submit = lambda *arguments, **flags: None
        else:
            for group in cluster.groups(2):
                group.replica.may_lead = False
            cluster.nodes[1].process.call(leader.replica.resign, cluster.nodes[1].process.clock.now())
            cluster.nodes[1].process.call(leader._host.wake)  # A group does this itself whenever it resigns.
            await cluster.until(lambda: all(group.leader_node is None for group in cluster.groups(2)), 5.0)
        command = put(b"z", bytes(value_bytes))
        while not (reply := submit(node, command, 30_000)).done():
            pass
        assert is_overloaded(reply.result())
        for _ in range(4):
            began = cluster.now
            replies = await asyncio.gather(*(submit(node, put(b"a")) for _ in range(100)))
            assert all(reply.HasField("put") for reply in replies) and cluster.now < began + 0.1
            await cluster.sleep(0.3)
        cluster.nodes[1].kill()  # I1 cannot see the patches, and would wait for the backlog to expire.

    run(scenario)
