"""Reads with each consistency level on complete nodes, one of which is partitioned."""

import pytest

from ostraka.errors import Status
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, Reply
from tests.server.replica.shard.calls import bounded_get, get_since, local_get
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation

PARTITION_S = 3.0


class Requester:
    """Submits a command directly to one node's gateway, and waits for the reply."""

    def __init__(self, cluster: Cluster, node: Host) -> None:
        self._cluster = cluster
        self._node = node

    async def __call__(self, command: Command, timeout_ms: int = 1000) -> Reply:
        replies: list[Reply] = []
        self._node.up.gateway.submit(command.SerializeToString(), timeout_ms, replies.append)
        await self._cluster.until(lambda: bool(replies), timeout_ms / 1000 + 0.2)
        return replies[0]


@pytest.mark.deep
def test_a_partitioned_follower_serves_reads_within_their_staleness_bound_and_reports_the_staleness() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, away = cluster.client(), cluster.followers[0]
        send = Requester(cluster, away)
        await client.put("k", "old")
        before = (await send(bounded_get(0))).get
        assert before.kv.value == b"old"
        assert before.header.node == away.name
        assert before.staleness_ms < 1000

        began = cluster.now
        cluster.cut_off([away], PARTITION_S)
        written = await client.put("k", "new")
        await cluster.sleep(0.5)
        stale = (await send(bounded_get(2000))).get
        assert stale.kv.value == b"old"
        assert stale.staleness_ms >= (cluster.now - began) * 1000 - 50
        assert (await send(local_get())).get.kv.value == b"old"
        for command in (bounded_get(100), get_since(written.revision)):
            rejected = (await send(command)).error
            assert (rejected.code, rejected.detail.reason) == (Status.UNAVAILABLE, Reason.NO_LEADER)
            assert rejected.detail.surely_not_done

        await cluster.sleep(PARTITION_S)
        assert (await send(bounded_get(100))).get.kv.value == b"new"
        assert (await send(get_since(written.revision))).get.kv.value == b"new"
        future = await send(get_since(written.revision + 1))
        assert future.error.detail.reason == Reason.FUTURE_REVISION

    run(scenario, seed=11)


@pytest.mark.deep
def test_a_bounded_read_at_a_partitioned_node_is_served_by_another() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, away = cluster.client(), cluster.followers[0]
        for number in range(5):
            await client.put(f"k{number}", "old")
        cluster.cut_off([away], 4 * PARTITION_S)
        await cluster.sleep(0.5)
        await client.put("k4", "new")
        began = cluster.now
        for _ in range(6):  # Round-robin would send two of these to the partitioned node.
            found = await client.get("k4", max_staleness=0.1)
            assert found is not None and found.value == b"new"
        pages = [kv.value async for kv in client.range(prefix="k", page_size=1)]
        assert pages == [b"old"] * 4 + [b"new"]
        assert cluster.now - began < 2.5

    run(scenario, seed=14)


@pytest.mark.deep
def test_a_client_reads_its_own_write_through_every_node() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        for number in range(10):
            written = await client.put("k", f"{number}")
            for node in cluster.nodes:
                found = (await Requester(cluster, node)(get_since(written.revision))).get
                assert found.kv.value == b"%d" % number
                assert found.header.node == node.name

    run(scenario, seed=12)


@pytest.mark.deep
def test_a_leader_that_is_unaware_of_being_deposed_rejects_bounded_reads() -> None:
    async def scenario(cluster: Cluster) -> None:
        others, deposed = [node.address for node in cluster.followers], cluster.must_lead
        await cluster.client().put("k", "old")
        cluster.cut_off([deposed], 3 * PARTITION_S)
        await cluster.until(lambda: cluster.leader not in (None, deposed), PARTITION_S)
        await cluster.client(*others).put("k", "new")
        rejected = await Requester(cluster, deposed)(bounded_get(300))
        assert rejected.error.detail.reason == Reason.NO_LEADER
        await cluster.sleep(3 * PARTITION_S)
        assert (await Requester(cluster, deposed)(bounded_get(300))).get.kv.value == b"new"

    run(scenario, seed=13)
