"""etcd's watchers receive the events of a transaction in the order of its writes."""

import pytest

from ostraka_server.base.config import Placement
from tests.simulation.stack.helpers.etcd_streams import Port, WatchStream, enabled
from tests.simulation.stack.helpers.placement import move, outsiders
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation

ALL = {"key": b"\0", "range_end": b"\0"}


def puts(*keys: bytes, value: bytes = b"") -> list[dict]:
    return [{"request_put": {"key": key, "value": value}} for key in keys]


async def keys_of(stream: WatchStream, watch_id: int = 0) -> list[bytes]:
    await stream.progress()
    return [event.kv.key for event in stream.events(watch_id)]


async def replayed(port: Port, revision: int) -> list[bytes]:
    await (stream := WatchStream(port)).create(**ALL, start_revision=revision)
    keys = await keys_of(stream)
    stream.task.cancel()
    return keys


@pytest.mark.deep
def test_every_node_has_the_order_after_crashes_a_compaction_and_a_snapshot():
    async def scenario(cluster: Cluster) -> None:
        client = await enabled(cluster)
        port, shard = Port(cluster, cluster.nodes[0]), (await client.enable_etcd("e/")).shard
        live = [WatchStream(Port(cluster, host)) for host in cluster.nodes]
        for stream in live:
            await stream.create(**ALL)
        await port.call("Txn", success=puts(b"y", b"x"))
        revision = (await port.call("Txn", success=puts(b"c", b"a", b"b"))).header.revision
        await port.call("Txn", success=[*puts(b"z"), {"request_delete_range": {"key": b"a", "range_end": b"c"}}])
        expected = [b"c", b"a", b"b", b"z", b"a", b"b"]
        for stream in live:
            assert await keys_of(stream) == [b"y", b"x", *expected]
        async with client.watch(prefix="e/", after=revision - 1, until=revision, ordered=False) as native:
            assert [event.key async for event in native] == [b"e/a", b"e/b", b"e/c"]
        await port.call("Compact", revision=revision)
        for is_flushed in (False, True):
            if is_flushed:
                await cluster.until(
                    lambda: not any(each.machine.unflushed_entries for each in cluster.groups(shard)), 30.0
                )
            for host in cluster.nodes:
                host.kill(power_loss=True)
            for host in cluster.nodes:
                host.start()
            await cluster.until_caught_up()
            for host in cluster.nodes:
                assert await replayed(Port(cluster, host), revision) == expected
        while min(group.applier.base for group in cluster.groups(shard)) == 0:
            await Port(cluster, cluster.nodes[0]).call("DeleteRange", key=b"absent" * 500)
        (newcomer,) = outsiders(cluster, shard)
        await move(cluster, client, shard, cluster.voters(shard)[0], newcomer)
        assert newcomer.up.replicas.hosted[shard].store.installed_slot()
        assert await replayed(Port(cluster, newcomer), revision) == expected
        assert newcomer.up.replicas.hosted[shard].group.applier.stats.watch_replays

    run(scenario, size=4, placement=Placement(replicas=3))


@pytest.mark.scaled
@pytest.mark.parametrize("is_in_key_order", [False, True])
def test_a_revision_of_several_pages_arrives_once_and_in_order(is_in_key_order):
    async def scenario(cluster: Cluster) -> None:
        client = await enabled(cluster)
        stream = WatchStream(port := Port(cluster, cluster.nodes[0]))
        old = [b"m%02d" % number for number in range(10)]
        for key in old:
            start = (await port.call("Put", key=key, value=bytes(10_000))).header.revision + 1
        await stream.create(b"a", range_end=b"z", prev_kv=True)
        for _ in range(3):  # The replay must pass these revisions, in which it has no events.
            await client.put("e/z", "")
        before, after = ([b"a"], [b"x", b"y"]) if is_in_key_order else ([b"y"], [b"a", b"x"])
        delete = {"request_delete_range": {"key": b"m", "range_end": b"n"}}
        await port.call("Txn", success=[*puts(*before), delete, *puts(*after)])
        await stream.create(b"a", range_end=b"z", prev_kv=True, start_revision=start)
        for watch_id in (0, 1):
            assert await keys_of(stream, watch_id) == [*before, *old, *after]
            assert len(stream.of(watch_id)) == 2

    run(scenario)
