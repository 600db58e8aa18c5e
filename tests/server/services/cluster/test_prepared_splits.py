"""A large shard copies its child's keys before the split. Every test also checks that no replica has lost a write."""

import asyncio

import pytest

from ostraka.errors import DeadlineExceeded, OstrakaError
from ostraka_server.base.config import Store
from ostraka_server.replica.disk.store import ReaderLimit
from ostraka_server.replica.shard import budgets
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from ostraka_server.services.hosting import split_preparation
from tests.simulation.mutants.splitting import waiting_flushes_dropped
from tests.simulation.stack.helpers.prepared_splits import has_copy, large_shard, treat_as_large
from tests.simulation.stack.scenarios.prepared_split import write_during_the_copy
from tests.simulation.stack.simulator.cluster import run
from tests.simulation.stack.simulator.disk import PLENTY

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

USED = "prepared copy used"


def copies_used(scenario):
    return run(scenario, store=Store(flush_interval_ms=300)).counts[USED]


async def begin_split(cluster):
    """Return the task of a split once all replicas are copying and a flush is waiting. Later copies take no time."""
    splitting = asyncio.create_task(cluster.client().split("m"))
    await cluster.until(lambda: all(map(has_copy, cluster.nodes)), 2.0)
    await cluster.sleep(0.6)
    for host in cluster.nodes:
        host.disk.seconds_per_byte = 0.0
    return splitting


def test_no_write_waits_for_a_copy_that_outlasts_every_timeout(monkeypatch):
    async def scenario(cluster):
        async with large_shard(cluster, copy_s=80.0) as writes:
            began = cluster.now
            await cluster.client().split("m")
            assert cluster.now - began > 2 * split_preparation.KEPT_S
        assert max(writes) < 0.5

    monkeypatch.setattr(budgets, "UNFLUSHED_BYTES_MAX", 20_000)
    assert copies_used(scenario) == 3


@pytest.mark.parametrize(("slow", "waits"), [([0], True), ([1], False), ([1, 2], True)])
def test_the_leader_waits_for_itself_and_a_majority(slow, waits):
    async def scenario(cluster):
        async with large_shard(cluster, copy_s=2.0):
            hosts = [cluster.must_lead, *cluster.followers]
            late = cluster.now + 4.0
            for number in slow:
                hosts[number].disk.hung_until["split"] = late
            await (await begin_split(cluster))
            assert (cluster.now > late) == waits

    assert copies_used(scenario) == 3


def test_the_leader_does_not_wait_for_voters_that_report_no_copy():
    async def scenario(cluster):
        async with large_shard(cluster, copy_s=1.0):
            for host in cluster.followers:
                treat_as_large(host, is_large=False)
            await cluster.client().split("m")

    assert copies_used(scenario) == 1


@pytest.mark.parametrize("victim", ["leader", "follower"])
def test_a_crash_costs_only_the_copy_of_that_node(victim):
    async def scenario(cluster):
        async with large_shard(cluster, copy_s=4.0):
            splitting = await begin_split(cluster)
            host = cluster.must_lead if victim == "leader" else cluster.followers[0]
            host.kill(power_loss=True)
            await splitting
            host.start()

    assert copies_used(scenario) == 2


def test_a_stopping_node_removes_its_copy():
    async def scenario(cluster):
        async with large_shard(cluster, copy_s=2.0):
            splitting = await begin_split(cluster)
            host = cluster.followers[0]
            child = host.up.replicas.hosted[FIRST_GROUP].splits.prepared_child
            await host.stop()
            assert child._closed.is_set()
            host.start()
            await splitting

    assert copies_used(scenario) == 2


def test_the_copies_survive_an_election_without_room_for_a_second_one():
    async def scenario(cluster):
        def copies():
            return [host.up.replicas.hosted[FIRST_GROUP].splits.prepared_child for host in cluster.nodes]

        async with large_shard(cluster, copy_s=4.0):
            splitting = await begin_split(cluster)
            before = copies()
            successor = cluster.followers[0]
            with successor.up.replicas.reserve.set_aside(PLENTY):
                await cluster.client().transfer_leader(1, successor.name)
                await cluster.sleep(2.0)
                assert copies() == before
                await splitting

    assert copies_used(scenario) == 3


def test_the_copies_of_a_cancelled_split_are_removed(monkeypatch):
    async def scenario(cluster):
        async with large_shard(cluster, copy_s=3.0):
            with pytest.raises(DeadlineExceeded, match="still preparing"):
                await cluster.client().split("t", timeout=1)
            assert all(map(has_copy, cluster.nodes))

            await cluster.until(lambda: not any(map(has_copy, cluster.nodes)), 15.0)
            assert not cluster.groups(2)
            await cluster.client().split("m")

    monkeypatch.setattr(split_preparation, "KEPT_S", 2.0)
    assert copies_used(scenario) == 3


def test_a_full_disk_discards_the_copy():
    async def scenario(cluster):
        async with large_shard(cluster, copy_s=3.0):
            splitting = await begin_split(cluster)
            full = cluster.followers[0]
            full.fill_disk()
            await cluster.until(lambda: not has_copy(full), 5.0)
            full.free_disk()
            await splitting

    assert copies_used(scenario) == 2


def test_a_split_is_rejected_if_the_disks_have_filled_during_the_copy():
    async def scenario(cluster):
        await cluster.client().put("z", "")
        await cluster.sleep(1.0)
        for host in cluster.nodes:
            treat_as_large(host)
            host.disk.hung_until["split"] = cluster.now + 3.0

        splitting = await begin_split(cluster)
        for host in cluster.nodes:
            host.fill_disk()
        with pytest.raises(OstrakaError, match="does not have enough space"):
            await splitting
        assert not any(map(has_copy, cluster.nodes))

    assert copies_used(scenario) == 0


def test_a_follower_whose_flush_at_the_split_is_slow_requests_no_snapshot():
    async def scenario(cluster):
        async with large_shard(cluster, copy_s=1.0):
            splitting = await begin_split(cluster)
            cluster.followers[0].disk.hung_until["store"] = cluster.now + 3.0
            await splitting
        assert not any(host.up.replicas.hosted[2].source.taken for host in cluster.nodes)

    assert copies_used(scenario) == 3


def test_a_snapshot_discards_the_copy_before_it_replaces_the_store():
    async def scenario(cluster):
        async with large_shard(cluster, copy_s=5.0):
            splitting = await begin_split(cluster)
            host = cluster.followers[0]
            treat_as_large(host, is_large=False)  # It would otherwise start another copy.
            hosted = host.up.replicas.hosted[FIRST_GROUP]
            cluster.must_lead.disk.hung_until["split"] = cluster.now + 8.0
            hosted.rebuild()
            await cluster.until(lambda: hosted.sink.installed, 6.0)
            assert not has_copy(host)
            assert not splitting.done()
            await splitting

    assert copies_used(scenario) == 2


def test_a_copy_that_exceeds_its_limit_is_repeated(monkeypatch):
    exceeded = []

    def exceed_once(limit, held_bytes):
        if limit in exceeded or not held_bytes:
            return ""
        exceeded.append(limit)
        return "the limit was exceeded"

    monkeypatch.setattr(ReaderLimit, "check", exceed_once)
    assert write_during_the_copy(0).counts[USED] == len(exceeded) == 3


def test_a_missing_flush_discards_the_copy():
    assert write_during_the_copy(0).counts[USED] == 3
    (dropping,) = waiting_flushes_dropped()
    with dropping:
        assert write_during_the_copy(0).counts[USED] == 0


def test_a_replica_that_has_moved_away_discards_its_copy_before_its_store_is_deleted():
    async def scenario(cluster):
        client = cluster.client(timeout=30)
        await client.put_many({"a": "", "z": ""})
        await cluster.sleep(1.0)
        for host in cluster.nodes:
            treat_as_large(host)
            host.disk.hung_until["split"] = cluster.now + 15.0
        with pytest.raises(DeadlineExceeded, match="still preparing"):
            await client.split("m", timeout=1)

        replicas = [host.up.replicas.hosted[FIRST_GROUP] for host in cluster.nodes]
        assert all(each.splits.prepared_child for each in replicas)
        await client.configure_placement(replicas=1, allow_lower=True, wait=False)
        await cluster.until(lambda: not all(each.files.factory.size for each in replicas), 30.0)
        assert not any(each.splits.prepared_child for each in replicas if not each.files.factory.size)
        await cluster.sleep(split_preparation.KEPT_S + 10.0)

    assert copies_used(scenario) == 0
