"""Watches and caches of the SDK against a simulated cluster."""

from __future__ import annotations

from dataclasses import replace

import pytest

from ostraka.errors import Compacted, Overloaded
from ostraka.txn import Put
from tests.simulation.stack.cluster import LIMITS, Cluster, run

pytestmark = pytest.mark.simulation


async def take(watch, count):
    """Return the kind, key and value of the next events."""
    events = [await watch.poll(20) for _ in range(count)]
    return [event and event[:3] for event in events]


def test_a_watch_delivers_the_initial_state_and_then_the_changes() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.put("a/1", "old")
        async with client.watch(prefix="a/", initial=True) as watch:
            await client.put("a/2", "new")
            await client.put("b", "outside")
            await client.delete("a/1")
            expected = [("put", b"a/1", b"old"), ("put", b"a/2", b"new"), ("delete", b"a/1", b"")]
            assert await take(watch, 3) == expected
            assert await watch.poll(60) is None

    run(scenario)


def test_a_watch_continues_through_leader_crashes_and_a_split() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client(timeout=10)
        async with client.watch(prefix="") as watch:
            for number in range(3):
                (leader := cluster.must_lead).kill()
                await client.put("a", str(number))
                assert await take(watch, 1) == [("put", b"a", b"%d" % number)]
                leader.start()
                await cluster.sleep(2)
            await client.split("m")
            await client.txn(then=[Put("a", "low"), Put("z", "high")])
            assert sorted(await take(watch, 2)) == [("put", b"a", b"low"), ("put", b"z", b"high")]
            assert len(watch.position.revisions) == 2

    run(scenario)


@pytest.mark.parametrize("is_replayed", [False, True])
def test_a_revision_that_exceeds_a_response_arrives_whole(is_replayed: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, keys = cluster.client(), [b"k%03d" % number for number in range(100)]
        for key in keys:
            await client.put(key, bytes(2000))
        watch = client.watch(prefix="k", after=await client.position(), prev_kv=True)
        if not is_replayed:
            await watch
        await client.delete(prefix="k")
        await cluster.sleep(10)
        async with watch:
            assert [(event.key, len(event.prev.value)) for event in await watch.poll_revision(5)] == [
                (key, 2000) for key in keys
            ]
        assert any(group.stats.watch_replays for group in cluster.groups(1)) == is_replayed

    run(scenario)


def test_a_watch_can_start_at_the_compaction_revision_but_not_before_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.put("key", "value")
        revision = (await client.delete("key")).revision
        await client.compact(revision)
        await cluster.sleep(30)
        async with client.watch("key", after=revision - 1, until=revision, prev_kv=True) as watch:
            assert [(event.kind, event.prev.value) async for event in watch] == [("delete", b"value")]
        with pytest.raises(Compacted):
            await client.watch("key", after=revision - 2)

    run(scenario)


def test_a_cache_has_a_cross_shard_transaction_after_sync() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        async with client.cache(prefix="") as cache:
            await client.split("m")
            await client.txn(then=[Put("a", "1"), Put("z", "2")])
            await cache.sync()
            assert cache == {b"a": b"1", b"z": b"2"}

    run(scenario)


def test_a_watch_beyond_the_limit_is_rejected_and_the_others_continue() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client(timeout=1)
        async with client.watch("key") as watch:
            await cluster.sleep(0.1)
            with pytest.raises(Overloaded, match=r"watches_max \(1\)"):
                await client.watch("other")
            await client.put("key", "value")
            assert await take(watch, 1) == [("put", b"key", b"value")]

    run(scenario, size=1, limits=replace(LIMITS, watches_max=1))
