"""The SDK hides from its callers that a cluster has several shards."""

import asyncio

import pytest

from ostraka._protocol.position import Position
from ostraka.aio import Client
from ostraka.errors import Compacted, InvalidRequest
from ostraka.txn import Get, Put, value
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import NodeTransport

KEYS = [b"a", b"b", b"c", b"m", b"n", b"o", b"x", b"y"]


async def filled(cluster: NodeTransport, clock: VirtualClock, *cuts: bytes) -> Client:
    """Return a client that has put `KEYS`, after splitting the shards at `cuts`."""
    client = client_of(cluster, clock)
    for key in KEYS:
        await client.put(key, key.upper())
    cluster.node.split(*cuts)
    return client


@pytest.mark.parametrize("descending", [False, True])
def test_a_scan_of_three_shards_stays_consistent_across_splits(descending: bool) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        cluster = NodeTransport(clock)
        async with await filled(cluster, clock, b"m", b"x") as client:
            scan = client.range(page_size=2, descending=descending)
            found = await scan.page()
            position = scan.position
            cluster.node.split(b"b", b"o")
            for key in KEYS:
                await client.put(key, "later")
            await client.put("zz", "new")
            found += [kv async for kv in scan]
            assert [kv.key for kv in found] == sorted(KEYS, reverse=descending)
            assert all(kv.value == kv.key.upper() for kv in found)
            assert scan.position == position

    check()


@virtual_time
async def test_ranges_and_counts_cover_all_shards(clock: VirtualClock) -> None:
    async with await filled(NodeTransport(clock), clock, b"m", b"x") as client:
        assert [kv.key async for kv in client.range(limit=5, page_size=3)] == KEYS[:5]
        assert [kv.key async for kv in client.range("b", "o", descending=True, limit=4)] == [b"n", b"m", b"c", b"b"]
        assert [kv.key async for kv in client.range(sort_by="value", descending=True, limit=2)] == [b"y", b"x"]
        await client.put("a", "z")
        by_value = client.range(sort_by="value", descending=True, keys_only=True)
        assert [kv.key async for kv in by_value] == [b"a", *reversed(KEYS[1:])]
        assert [kv.key async for kv in client.range(serializable=True, page_size=3)] == KEYS
        assert await client.count(max_staleness=1.0) == await client.count() == 8
        assert await client.count("b", "o") == 4


@virtual_time
async def test_a_position_reads_a_snapshot_of_all_shards_and_a_bare_revision_is_rejected(clock: VirtualClock) -> None:
    cluster = NodeTransport(clock)
    async with await filled(cluster, clock, b"m", b"x") as client:
        await client.put("a", "second")
        position = Position.parse(str(await client.position()))
        await client.delete("a", end="y")
        cluster.node.split(b"n")
        assert [kv.key async for kv in client.range(revision=position)] == KEYS
        assert await client.count("b", "o", revision=position) == 4
        found = await client.get("a", revision=position)
        assert found is not None and found.value == b"second"
        with pytest.raises(InvalidRequest, match="a revision applies to one shard only"):
            await client.count(revision=max(position.revisions))


@virtual_time
async def test_compaction_discards_the_history_before_a_position(clock: VirtualClock) -> None:
    async with await filled(NodeTransport(clock), clock, b"m", b"x") as client:
        before = await client.position()
        await client.delete("a", end="y")
        now = await client.position()
        with pytest.raises(InvalidRequest, match="applies to one shard, but the cluster has several"):
            await client.compact(3)
        assert await client.count(revision=before) == 8
        await client.compact(now)
        assert await client.count(revision=now) == 1
        with pytest.raises(Compacted):
            await client.count(revision=before)


@virtual_time
async def test_a_position_of_a_single_shard_works_before_and_after_a_split(clock: VirtualClock) -> None:
    cluster = NodeTransport(clock)
    async with await filled(cluster, clock) as client:
        position = await client.position()
        await client.delete("b", end="y")
        assert await client.count(revision=position) == 8
        cluster.node.split(b"m")
        assert [kv.key async for kv in client.range(start="c", revision=position)] == KEYS[2:]
        await client.compact(position)


@virtual_time
async def test_a_client_that_missed_a_split_is_still_served(clock: VirtualClock) -> None:
    cluster = NodeTransport(clock)
    async with await filled(cluster, clock) as client:
        await client.get("x")
        cluster.node.split(b"m", b"x")
        await client.put("y", "2")
        found = await client.get("y")
        assert found is not None and found.value == b"2"
        result = await client.txn([value("n") == "N"], then=[Put("o", "2"), Get("m")])
        assert result.succeeded
        await clock.sleep(1.0)
        await client.get("y")  # The idle client refreshes the layout with its next call.
        await clock.sleep(1.0)
        layout_requests = cluster.layouts_asked
        for key in KEYS:
            await client.put(key, "3")
        await clock.sleep(1.0)
        assert cluster.layouts_asked == layout_requests, "the client must already know the new layout"


@virtual_time
async def test_concurrent_calls_can_address_different_shards(clock: VirtualClock) -> None:
    async with await filled(NodeTransport(clock), clock, b"m", b"x") as client:
        await asyncio.gather(*(client.put(key, key * 2) for key in KEYS))
        found = await asyncio.gather(*map(client.get, KEYS))
        assert [kv.value for kv in found] == [key * 2 for key in KEYS]


@virtual_time
async def test_a_range_delete_covers_shards_that_the_client_does_not_know(
    clock: VirtualClock,
) -> None:
    cluster = NodeTransport(clock)
    async with await filled(cluster, clock, b"x") as client:
        for _ in range(2):  # The client learns of the shard that starts at x.
            await client.get("x")
            await clock.sleep(1.0)
        cluster.node.split(b"c", b"n")
        result = await client.delete("b", end="y", prev=True)
        assert result.deleted == 6
        assert [kv.key for kv in result.prev] == KEYS[1:7]
        assert [kv.key async for kv in client.range()] == [b"a", b"y"]
        assert (await client.delete(everything=True)).deleted == 2
        assert (await client.delete(everything=True)).deleted == 0


@virtual_time
async def test_transactions_and_fences_span_two_shards(clock: VirtualClock) -> None:
    async with await filled(NodeTransport(clock), clock, b"m") as client:
        await client.txn(then=[Put("a", "2"), Put("x", "2")])
        async with client.lock("b") as lock:
            await client.put("a", "3", fence=lock)
            await client.put("y", "3", fence=lock)
        values = {kv.key: kv.value async for kv in client.range()}
        assert (values[b"a"], values[b"x"], values[b"y"]) == (b"3", b"2", b"3")


@virtual_time
async def test_calls_batched_under_a_stale_layout_are_executed_in_their_own_shards(clock: VirtualClock) -> None:
    cluster = NodeTransport(clock)
    async with await filled(cluster, clock) as client:
        cluster.node.split(b"m", b"x")
        await asyncio.gather(*(client.put(key, key * 2) for key in KEYS))
        cluster.node.split(b"b", b"y")
        found = await asyncio.gather(*map(client.get, KEYS))
        assert [kv.value for kv in found] == [key * 2 for key in KEYS]
        cluster.node.split(b"c", b"o")
        before, *_ = await asyncio.gather(client.put("a", "1", prev=True), client.delete("o"), client.delete("m"))
        assert before.prev is not None and before.prev.value == b"aa"
        assert await client.count() == 6


@virtual_time
async def test_a_lock_passes_to_its_waiter_after_a_split_has_moved_it(clock: VirtualClock) -> None:
    cluster = NodeTransport(clock)
    async with await filled(cluster, clock) as holder, client_of(cluster, clock, seed=2) as other:
        async with holder.lock("y", timeout=3.0) as lock:
            waiting = asyncio.create_task(other.lock("y", timeout=3.0).acquire())
            await clock.sleep(1.0)
            cluster.node.split(b"m", b"x")
            for _ in range(50):
                await clock.sleep(0.1)
                cluster.node.settle()
            assert await lock.owned() and not waiting.done()
            await holder.put("z", "1", fence=lock)
        assert await waiting


@virtual_time
async def test_a_new_client_that_has_missed_a_split_writes_to_the_new_shard(clock: VirtualClock) -> None:
    cluster = NodeTransport(clock)
    async with client_of(cluster, clock) as client:
        assert await client.get("z") is None, "the client now knows the layout, but has no session"
        cluster.node.split(b"m")
        began = clock.now()
        await client.put("z", "1")
        assert clock.now() - began < 1.0
