"""The verdict follows what clients experience, and the command line and the status page agree on it."""

import asyncio

import pytest

from ostraka._protocol.health.verdict import Health, verdict_of
from ostraka.errors import TooLarge
from ostraka_cli.cluster.survey import survey
from ostraka_server.base.config import Log, Placement, Store
from ostraka_server.replica.shard.snapshots import sink, source
from ostraka_server.replica.shard.snapshots.messages import Chunk
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from ostraka_server.services.hosting import stragglers
from ostraka_server.services.hosting.disk_speed import LONG_SYNC_REPORTED_S
from ostraka_server.services.status.overview import Overview
from tests.simulation.stack.helpers.placement import move, outsiders, sharded
from tests.simulation.stack.helpers.prepared_splits import large_shard
from tests.simulation.stack.simulator.cluster import KiB, run
from tests.simulation.stack.simulator.disk import PLENTY

pytestmark = [pytest.mark.simulation, pytest.mark.deep]


async def verdict(client):
    return verdict_of(await survey(client, lambda: 2.0))


async def page(host):
    return await host.process.start(Overview(host.up.node.status, host.up.node.rpcs, host.process.clock).document())


async def warnings(cluster, client):
    found = (await verdict(client)).warnings
    shown = (await page(cluster.must_lead))["warnings"]
    assert len(shown) == len(found)
    return " ".join(found)


@pytest.mark.parametrize("size", [1, 3])
def test_long_syncs_are_a_warning_even_on_all_disks_and_without_further_writes(size):
    async def scenario(cluster):
        client = await sharded(cluster)
        await client.put("a", "fast")
        for host in cluster.nodes:
            host.disk.sync_s = 0.6
        await client.put("a", "slow")

        for pause_s in (1.5, 2 * LONG_SYNC_REPORTED_S):
            await cluster.sleep(pause_s)
            assert (await verdict(client)).health is Health.HEALTHY
            assert (await warnings(cluster, client)).count("has recently taken 60") == size

        for host in cluster.nodes:
            host.disk.restore_speed()
        await cluster.sleep(LONG_SYNC_REPORTED_S + 2)
        assert not await warnings(cluster, client)

    run(scenario, size=size)


def test_a_sync_is_reported_before_it_ends():
    async def scenario(cluster):
        client = await sharded(cluster)
        slow = cluster.followers[0]
        slow.disk.hung_until["log"] = cluster.now + 2.9
        await client.put("a", "value")
        await cluster.sleep(2.0)
        assert f"A sync on {slow.name}" in await warnings(cluster, client)

    run(scenario)


@pytest.mark.parametrize("change", ["transfer", "move", "split"])
def test_a_planned_change_is_never_unavailable(change):
    async def scenario(cluster):
        client = await sharded(cluster, paused=True)
        follower = cluster.followers[0]
        for host in cluster.nodes:
            host.disk.sync_s = 0.02
        changes = {
            "transfer": lambda: client.transfer_leader(FIRST_GROUP, follower.name),
            "move": lambda: move(cluster, client, FIRST_GROUP, follower, outsiders(cluster, FIRST_GROUP)[0]),
            "split": lambda: client.split("m"),
        }

        changing = asyncio.ensure_future(changes[change]())
        observer = cluster.client()
        gaps = 0
        while not changing.done():
            found = await survey(observer, lambda: 2.0)
            gaps += "" in found.leaders.values()
            assert verdict_of(found).health is not Health.UNAVAILABLE, verdict_of(found)
        await changing
        assert gaps or change == "transfer", "the survey must have met the election"

    run(scenario, size=4, placement=Placement(replicas=3))


def test_a_shard_without_a_leader_is_unavailable_but_needs_no_recovery_while_its_voters_run():
    async def scenario(cluster):
        client = await sharded(cluster)
        for host in cluster.nodes:
            cluster.cut_off([host], 10.0)
        await cluster.sleep(3.0)

        found = await verdict(client)
        assert found.health is Health.UNAVAILABLE and "ostraka recover" not in str(found)

        for host in cluster.nodes[1:]:
            host.kill()
        await cluster.sleep(4.0)
        assert "ostraka recover" in str(await verdict(client))

    run(scenario)


def test_a_split_that_is_copying_is_shown():
    async def scenario(cluster):
        client = await sharded(cluster)
        async with large_shard(cluster, copy_s=5.0):
            splitting = asyncio.ensure_future(client.split("m"))
            await cluster.sleep(2.0)
            assert (await verdict(client)).health is Health.HEALTHY
            assert (await warnings(cluster, client)).count("is copying data for a split of shard 1") == 3
            await splitting
        assert not await warnings(cluster, client)

    run(scenario)


def test_a_split_without_disk_space_does_not_advise_smaller_requests():
    async def scenario(cluster):
        client = await sharded(cluster)
        await client.put_many({"a": bytes(10_000), "z": bytes(10_000)})
        full = cluster.followers[0]
        full.disk.fill(1 << 20)
        await cluster.sleep(5.0)

        with pytest.raises(TooLarge, match=r"enlarge the volume.* The shard was not split") as raised:
            await client.split("m")
        assert "less at a time" not in str(raised.value)
        full.disk.fill(PLENTY)

    run(scenario)


def fail(*arguments):
    raise OSError("Input/output error")


def without_chunks(receive):
    return lambda self, sender, message: None if isinstance(message, Chunk) else receive(self, sender, message)


def with_hung_disk(on_chunk):
    async def write_late(self, sender, chunk):
        await self._clock.sleep(10.0)
        await on_chunk(self, sender, chunk)

    return write_late


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ((source, "take", fail), "has not finished the snapshot"),
        (
            (sink.SnapshotSink, "receive", without_chunks(sink.SnapshotSink.receive)),
            "its copy of the shard has stalled, because n",
        ),
        ((sink.SnapshotSink, "receive", lambda *arguments: None), ". Check that node, its disk and the network"),
        ((sink, "complete", fail), "this node cannot write it: Input/output error"),
        ((sink, "complete", lambda *arguments: False), "does not match the sender's digest"),
        ((sink.SnapshotSink, "_on_chunk", with_hung_disk(sink.SnapshotSink._on_chunk)), "its own disk does not"),
    ],
)
@pytest.mark.parametrize("has_store", [False, True])
def test_a_stalled_copy_is_shown_with_its_cause(fault, cause, has_store, monkeypatch):
    async def scenario(cluster):
        client = await sharded(cluster)
        away = cluster.followers[0]
        await cluster.write_until_truncated(client, "key", "value", beyond=0)
        slot = away.up.group.replica.decided_through
        away.kill()
        if not has_store:
            away.lose_store(FIRST_GROUP)
        await cluster.write_until_truncated(client, "key", "value", beyond=slot + 10)

        with monkeypatch.context() as patches:
            patches.setattr(*fault)
            away.start()
            await cluster.sleep(8.0)
            assert cause in await warnings(cluster, client)

        await cluster.until_caught_up(40.0)
        assert not await warnings(cluster, client)

    monkeypatch.setattr(sink, "NO_PROGRESS_S", 3.0)
    monkeypatch.setattr(stragglers, "NO_GAIN_S", 3.0)
    run(scenario, store=Store(flush_interval_ms=50), log=Log(segment_bytes=512 * KiB, retain_entries=10))
