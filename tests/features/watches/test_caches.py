"""Caches of the SDK against a simulated cluster."""

import asyncio

import pytest

from ostraka.errors import Retryable
from ostraka.txn import Put
from tests.simulation.stack.injectors.messages import Withholder
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation


@pytest.mark.deep
def test_a_cache_has_a_cross_shard_transaction_after_sync() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        async with client.cache(prefix="") as cache:
            await client.split("m")
            await client.txn(then=[Put("a", "1"), Put("z", "2")])
            await cache.sync()
            assert cache == {b"a": b"1", b"z": b"2"}

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("keys", [{"prefix": ""}, {"prefix": "z"}, {"key": "z"}])
def test_sync_waits_for_a_committed_transaction_that_is_unresolved(keys) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, withholder = cluster.client(), Withholder(cluster)
        await client.split("m")
        async with client.cache(**keys) as cache:
            rule = withholder.withhold("resolve", b"z")
            await client.txn(then=[Put("a", "1"), Put("z", "2")])
            syncing = asyncio.create_task(cache.sync())
            await cluster.sleep(0.1)
            assert rule.held
            assert (syncing.done(), cache.get("z")) == (False, None)
            withholder.release(rule)
            await syncing
            assert cache["z"] == b"2"

    run(scenario)


@pytest.mark.deep
def test_sync_returns_promptly_if_only_other_keys_have_changed() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        async with client.cache(prefix="flags/") as cache:
            for _ in range(3):
                revision, began = (await client.put("other", "")).revision, cluster.now
                await cache.sync()
                assert (cache.position.revisions, cluster.now - began < 0.5) == ([revision], True)

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(3))
def test_concurrent_syncs_see_their_own_writes_during_splits(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, writer = cluster.client(timeout=10), cluster.client(timeout=10)

        async def write_and_read(key: str) -> None:
            for number in range(10):
                await writer.put(key, str(number))
                await cache.sync()
                assert cache[key] == b"%d" % number
                await cluster.sleep(cluster.random.uniform(0, 0.05))

        async def split() -> None:
            for key in "mfs":
                await writer.split(key)

        async with client.cache(prefix="") as cache:
            await asyncio.gather(split(), *map(write_and_read, "agnt"))
            await cache.sync()
            assert len(cache.position.revisions) == 4

    run(scenario, seed=seed)


@pytest.mark.deep
def test_a_cache_is_stale_during_an_outage_and_reloads_after_a_compaction(caplog) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, writer = cluster.client(timeout=2), cluster.client()
        await writer.txn(then=[Put("a", "old"), Put("b", "old")])
        old, new = {b"a": b"old", b"b": b"old"}, {b"b": b"new", b"c": b"new"}
        async with client.cache(prefix="") as cache:
            cluster.wires.isolate([client.number], [cluster.nodes[0].number], 20)
            with pytest.raises(Retryable):
                await cache.sync()
            cluster.nodes[0].kill()  # This empties the node's buffer of recent changes.
            cluster.nodes[0].start()
            await writer.delete("a")
            await writer.put("b", "new")
            await writer.compact((await writer.put("c", "new")).revision)
            syncing = asyncio.create_task(cache.sync(60))
            while not syncing.done():
                assert cache in (old, new)
                await cluster.sleep(0.01)
            await syncing
            assert cache == new
            await writer.put("d", "later")
            await cluster.until(lambda: "d" in cache, 1)

    run(scenario, size=1)
    assert (
        sum(
            "the cache of all keys was interrupted, and keeps trying: compacted" in message
            for message in caplog.messages
        )
        == 1
    )


def test_a_revision_that_exceeds_a_response_changes_a_cache_in_one_step() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, sizes = cluster.client(), set()
        for first in range(0, 500, 100):
            await client.txn(then=[Put(b"k%03d" % number, "") for number in range(first, first + 100)])
        async with client.cache(prefix="k") as cache:
            deleting = asyncio.create_task(client.delete(prefix="k"))
            while 0 not in sizes:
                sizes.add(len(cache))
                await cluster.sleep(0.0001)
            await deleting
        assert sizes == {500, 0}

    run(scenario, size=1)
