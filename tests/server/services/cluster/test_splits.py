"""Shards are split while nodes are up, down or lagging. No data is lost, and both shards keep serving."""

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from ostraka_server.base.config import Log
from ostraka_server.routing.gateway.routing import FIRST_GROUP, SYSTEM_GROUP
from tests.simulation.stack.injectors.leaderless import without_a_leader
from tests.simulation.stack.simulator.cluster import LIMITS, Cluster, KiB, run

pytestmark = pytest.mark.simulation


@pytest.mark.deep
def test_both_shards_serve_after_a_split() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        for number in range(40):
            await client.put(f"key {number:02}", str(number))
        made = await client.split("key 20")
        assert (made.shard, made.key) == (2, b"key 20")
        for number in range(40):
            found = await client.get(f"key {number:02}")
            assert found is not None and found.value == str(number).encode()
            await client.put(f"key {number:02}", f"{number} again")
        assert [kv.value async for kv in client.range()] == [f"{number} again".encode() for number in range(40)]
        assert await client.count() == 40
        await cluster.until_caught_up()

    run(scenario)


@pytest.mark.deep
def test_requests_do_not_wait_for_a_leaderless_system_group() -> None:
    """One further split of each shard also works, because the child's number was reserved in advance."""

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.split("key 20")
        await cluster.sleep(1.0)
        with without_a_leader(SYSTEM_GROUP):
            await cluster.sleep(120.0)
            assert not any(group.leads for group in cluster.groups(SYSTEM_GROUP))
            began = cluster.now
            for number in range(40):
                await client.put(f"key {number:02}", "")
                assert await client.get(f"key {number:02}") is not None
            assert cluster.now - began < 5.0
            cluster.must_lead.kill()
            for key in ("key 10", "key 30"):
                await client.split(key)
            assert await client.count() == 40
        assert [shard.shard for shard in (await client.shards()).shards if shard.shard] == [1, 3, 2, 4]

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("away", ["before", "meanwhile"])
def test_a_node_that_was_down_during_a_split_gets_the_new_shard(away: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, node = cluster.client(), cluster.followers[0]
        for number in range(40):
            await client.put(f"key {number:02}", "")
        await cluster.sleep(1.0)  # all groups have the newest feature level by then
        if away == "before":
            node.kill()
            await client.split("key 20")
        else:
            splitting = asyncio.create_task(client.split("key 20"))
            await cluster.sleep(0.01)
            node.kill(power_loss=True)
            await splitting
        for number in range(40):
            await client.put(f"key {number:02}", "again")
        await client.split("key 30")
        node.start()
        await cluster.until_serves(node, 20.0)
        await cluster.until(lambda: {2, 4} <= node.up.replicas.hosted.keys(), 10.0)
        await cluster.until_caught_up()

    run(scenario)


@pytest.mark.deep
def test_a_read_at_a_position_is_the_same_on_a_node_that_has_missed_the_split() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, node = cluster.client(), cluster.followers[0]
        for key in ("key 10", "key 30"):
            await client.put(key, "before")
        await cluster.until_caught_up()
        cluster.cut_off([node], 2.0)
        await client.split("key 20")
        await client.put("key 30", "after")
        scan = client.range()
        assert [kv.value async for kv in scan] == [b"before", b"after"]
        again = cluster.client(node.address).range(revision=scan.position)
        assert [kv.value async for kv in again] == [b"before", b"after"]

    run(scenario)


@pytest.mark.deep
def test_a_range_may_span_more_shards_than_the_limit_of_calls_per_stream() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        for number in range(1, 6):
            await client.put(f"key {number}", "")
            await client.split(f"key {number}")
        await cluster.sleep(20.0)  # by then each node leads two of them
        assert await client.count() == 5

    run(scenario, limits=replace(LIMITS, calls_per_stream_max=1))


@pytest.mark.deep
def test_an_idle_shard_applies_the_entries_decided_during_a_snapshot_transfer() -> None:
    """Once there are several shards, idle groups are not stepped for heartbeats."""

    async def scenario(cluster: Cluster) -> None:
        client, node = cluster.client(), cluster.followers[0]
        await client.split("key 20")
        while not node.up.replicas.log.base(FIRST_GROUP):
            await client.put("key 10", bytes(10 * KiB))
        await cluster.sleep(5.0)  # By then, all stores have flushed these writes.
        node.kill()
        node.lose_store(FIRST_GROUP)
        await client.put("key 10", "")  # If the node led the shard, another node leads it now.
        node.disk.slowness["snapshot"] = 100.0
        node.start()
        await cluster.until_serves(node)
        await cluster.until(lambda: node.up.replicas.hosted[FIRST_GROUP].sink.received_bytes > 0, 5.0)
        await client.put("key 10", "")
        assert not node.up.group.has_state, "the snapshot must still be in transit"
        await cluster.until_caught_up()

    run(scenario, log=Log(segment_bytes=512 * KiB, retain_entries=10))


@pytest.mark.deep
def test_leadership_is_balanced_across_the_nodes() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        for number in range(5):
            await client.split(f"key {number}")
        await cluster.sleep(20.0)
        led = Counter(shard.leader_node for shard in (await client.shards()).shards if shard.shard)
        assert sorted(led.values()) == [2, 2, 2]

    run(scenario)


@pytest.mark.deep
def test_locks_and_leases_survive_a_split_and_tokens_keep_increasing() -> None:
    async def scenario(cluster: Cluster) -> None:
        holder, other = cluster.client(), cluster.client()
        async with holder.lease(ttl=2.0) as lease, holder.lock("key 30") as lock:
            for key in ("key 10", "key 30"):
                await holder.put(key, "", lease=lease)
            await other.split("key 20")
            await cluster.sleep(10.0)
            assert not lease.lost
            assert await other.count() == 2
            await holder.put("key 31", "", fence=lock)
            assert lock.token is not None
            before = lock.token
        assert await other.count() == 1, "the lease's keys must be deleted from both shards"
        async with other.lock("key 30") as lock:
            assert lock.token is not None
            assert lock.token > before

    run(scenario)
