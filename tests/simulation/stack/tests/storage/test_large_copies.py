"""Splits and snapshots that take many seconds, under a steady load. A slow disk makes a small shard stand for a large one."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from ostraka_server.config import Log, Store
from ostraka_server.driver import driver
from ostraka_server.gateway.routing import FIRST_GROUP
from ostraka_server.shard import budgets
from tests.simulation.network import Conditions
from tests.simulation.stack.simulator.cluster import KiB, run

pytestmark = [pytest.mark.simulation, pytest.mark.long]


def make_large(cluster, copy_s):
    """Make one pass over the first shard's store take this long on every node."""
    size = cluster.must_lead.up.replicas.hosted[FIRST_GROUP].store_bytes
    for node in cluster.nodes:
        node.disk.seconds_per_byte = copy_s / size


@asynccontextmanager
async def repeating(cluster, action, interval_s):
    """Repeat an action in the background, and provide the list of its durations."""
    durations = []

    async def repeat():
        while True:
            began = cluster.now
            await action(len(durations))
            durations.append(cluster.now - began)
            await cluster.sleep(interval_s)

    task = asyncio.create_task(repeat())
    yield durations
    assert not task.done(), task.exception()
    task.cancel()


def test_a_split_under_heavy_writes_slows_the_writes_but_no_renewal_and_no_read(monkeypatch):
    async def scenario(cluster):
        writer, other, lost = cluster.client(timeout=60), cluster.client(timeout=60), []
        await writer.put_many({"a": "", "z": ""})
        await cluster.sleep(2.0)
        make_large(cluster, copy_s=12.0)

        async with (
            other.lock("a/lock", timeout=2, on_lost=lambda *_: lost.append(cluster.now)),
            repeating(cluster, lambda number: writer.put(f"a/{number}", bytes(1000)), 0.05) as writes,
            repeating(cluster, lambda _: other.get("a"), 0.1) as reads,
        ):
            await other.split("m")
            await cluster.until(lambda: all(group.has_own_store for group in cluster.groups(2)), 60.0)
            await cluster.sleep(2.0)
            assert max(writes) > 5.0, "the changes during the copy must have reached the limit"
            assert max(reads) < 0.5
            assert not lost

    monkeypatch.setattr(budgets, "UNFLUSHED_BYTES_MAX", 50_000)
    run(scenario, store=Store(flush_interval_ms=500))


def test_a_new_shard_accepts_any_number_of_small_writes_while_its_store_is_copied():
    async def scenario(cluster):
        client = cluster.client(timeout=1)
        await client.put_many({"a": "", "z": ""})
        await cluster.sleep(2.0)
        make_large(cluster, copy_s=12.0)
        await client.split("m", timeout=10)
        for number in range(50):
            await client.put("z", str(number))
        assert not any(group.has_own_store for group in cluster.groups(2))

    run(scenario, store=Store(flush_interval_ms=500, unflushed_entries_max=20))


def test_a_returning_replica_needs_one_snapshot_although_its_catch_up_outlasts_the_log(monkeypatch):
    async def scenario(cluster):
        client, away, leader = cluster.client(), cluster.followers[0], cluster.must_lead
        cluster.wires.frames.conditions = Conditions(delay_s=(0.02, 0.021))
        async with repeating(cluster, lambda number: client.put("key", str(number)), 0.04):
            slot = away.up.group.replica.decided_through
            away.kill()
            await cluster.until(lambda: leader.up.replicas.log.base(FIRST_GROUP) > slot, 30.0)
            make_large(cluster, copy_s=5.0)
            away.start()
            await cluster.until_serves(away)

            hosted = away.up.replicas.hosted[FIRST_GROUP]
            await cluster.until(lambda: hosted.sink.installed and not hosted.group.lag_s, 90.0)
            assert hosted.sink.installed == 1

            # The log is no longer kept once the replica has caught up.
            await cluster.until(lambda: leader.up.replicas.log.held(FIRST_GROUP).entries <= 40, 10.0)

    monkeypatch.setattr(driver, "DECIDED_BYTES_MAX", 1)  # The replica fetches only twice as fast as the load writes.
    run(scenario, store=Store(flush_interval_ms=50), log=Log(segment_bytes=512 * KiB, retain_entries=40))
