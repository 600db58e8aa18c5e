"""A node discards history before its disk becomes full, so a client that overwrites a value stops no other."""

from dataclasses import replace

import pytest

from ostraka.backup.hold import held_cut
from ostraka.errors import Compacted, Overloaded
from ostraka_server.config import History, KiB, Store
from ostraka_server.hosting import history_budget
from ostraka_server.hosting.space_recovery import SHORTEN_LOG_AFTER_S
from ostraka_server.shard.checkpoint.compaction import CHECK_INTERVAL_S, RECENT_S
from ostraka_server.shard.checkpoint.holds import NEW_LEADER_GRACE_S
from ostraka_server.wire.membership_pb2 import Discard, Notices
from tests.simulation.stack.helpers.placement import outsiders, sharded
from tests.simulation.stack.scenarios.scale_out import THREE
from tests.simulation.stack.simulator.cluster import LIMITS, LOG, run

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

VALUE = bytes(15 * KiB)
WRITE_INTERVAL_S = 0.2
SPARE_BYTES = 3000 * KiB
"""The space that a limited disk has above its reserve, of which about 1,300 KiB count as low."""

SETTINGS = {"store": Store(flush_interval_ms=1000), "limits": replace(LIMITS, disk_reserve_bytes=2048 * KiB)}


@pytest.fixture(autouse=True)
def small_histories(monkeypatch):
    monkeypatch.setattr(history_budget, "KEPT_BYTES", 64 * KiB)


class LimitedDisk:
    """Derives the free space of a host from the size of its stores and its log, and records the worst case."""

    def __init__(self, cluster, host, spare_bytes=SPARE_BYTES):
        self.was_full = False
        self._cluster = cluster
        self._host = host
        self._size = self._used_bytes() + host.up.replicas.reserve.needed_bytes + spare_bytes
        self._update()

    def _used_bytes(self):
        disk = self._host.disk
        return sum(map(len, disk.images.values())) + len(disk.log.list()) * LOG.segment_bytes

    def _update(self):
        self._host.disk.free_bytes = self._size - self._used_bytes()
        self.was_full |= self._host.serves and self._host.up.replicas.reserve.refusal is not None
        self._cluster.after(0.1, self._update)


async def overwrite(cluster, client, key, total_bytes):
    for _ in range(total_bytes // len(VALUE)):
        await client.put(key, VALUE)
        await cluster.sleep(WRITE_INTERVAL_S)


async def discard_events(cluster, client):
    await cluster.sleep(2)
    return [each for each in await client.events() if each.kind == "history_discarded"]


@pytest.mark.parametrize("small", ["all", "leader", "follower"])
def test_an_overwritten_value_fills_no_disk_and_costs_only_its_own_shard_history(small):
    async def scenario(cluster):
        client = cluster.client(timeout=2.0)
        await client.split("m")
        await overwrite(cluster, client, "quiet", 200 * KiB)
        await client.put("busy", "first")
        start = await client.position()
        hosts = {"all": cluster.nodes, "leader": [cluster.must_lead], "follower": cluster.followers[:1]}[small]
        disks = [LimitedDisk(cluster, host) for host in hosts]

        async with client.watch("busy") as watch:
            for _ in range(2 * SPARE_BYTES // len(VALUE)):
                await overwrite(cluster, client, "busy", len(VALUE))
                assert (await anext(watch)).value == VALUE

        assert not any(disk.was_full for disk in disks)
        with pytest.raises(Compacted):
            await client.get("busy", revision=start)
        assert [each.machine.compact_revision for each in cluster.groups(2)] == [0] * 3
        events = await discard_events(cluster, client)
        assert 1 <= len(events) <= 3
        assert {(*each.shards,) for each in events} == {(1,)}
        assert {node for each in events for node in each.nodes} <= {host.name for host in hosts}

    run(scenario, **SETTINGS)


def test_a_cluster_at_the_first_feature_level_discards_history_too():
    async def scenario(cluster):
        client = cluster.client(timeout=2.0)
        disks = [LimitedDisk(cluster, host) for host in cluster.nodes]
        await overwrite(cluster, client, "busy", 2 * SPARE_BYTES)
        assert not any(disk.was_full for disk in disks)
        assert cluster.must_lead.up.group.machine.level == 4

    run(scenario, older_releases=True, **SETTINGS)


def test_the_history_that_a_backup_holds_goes_last():
    async def scenario(cluster):
        client = cluster.client(timeout=5.0)
        await client.put("busy", "held")
        disks = [LimitedDisk(cluster, host) for host in cluster.nodes]
        await overwrite(cluster, client, "old", 900 * KiB)

        async with held_cut(client) as hold:
            while not cluster.must_lead.up.group.machine.compact_revision:
                await overwrite(cluster, client, "busy", len(VALUE))
            await overwrite(cluster, client, "busy", 600 * KiB)
            assert (await client.get("busy", revision=hold.cut)).value == b"held"
            assert not any("backup" in each.message for each in await discard_events(cluster, client))

            await overwrite(cluster, client, "busy", SPARE_BYTES)
            with pytest.raises(Compacted):
                await client.get("busy", revision=hold.cut)

        assert (
            sum("A backup or a dump was holding" in each.message for each in await discard_events(cluster, client)) == 1
        )
        assert not any(disk.was_full for disk in disks)

    run(scenario, **SETTINGS)


def test_a_disk_that_other_files_have_filled_keeps_the_history_of_a_backup():
    async def scenario(cluster):
        client = cluster.client(timeout=2.0)
        await client.put("key", "held")
        async with held_cut(client) as hold:
            await overwrite(cluster, client, "key", 300 * KiB)
            for host in cluster.nodes:
                host.disk.free_bytes = host.up.replicas.reserve.needed_bytes - 600 * KiB
            await cluster.sleep(2 * RECENT_S)
            assert (await client.get("key", revision=hold.cut)).value == b"held"

    run(scenario, **SETTINGS)


def test_history_from_before_a_restart_is_discarded_and_its_space_is_returned():
    async def scenario(cluster):
        (host,) = cluster.nodes
        await overwrite(cluster, cluster.client(), "key", 1500 * KiB)
        await cluster.sleep(2)
        host.kill()
        host.start()
        await cluster.until_serves(host)
        await cluster.until(lambda: host.up.replicas.hosted[1].history_bytes > 1400 * KiB, 2)

        LimitedDisk(cluster, host, spare_bytes=-1000 * KiB)
        await cluster.sleep(1)
        await cluster.client(timeout=10.0).put("other", "value")
        assert len(host.disk.images[1]) < 1000 * KiB

    run(scenario, size=1, **SETTINGS)


def test_deleting_keys_ends_a_full_disk_without_a_compaction():
    async def scenario(cluster):
        client = cluster.client(timeout=2.0)
        for number in range(100):
            await client.put(f"key {number}", VALUE)
        await cluster.sleep(2)
        for host in cluster.nodes:
            host.disk.free_bytes = host.up.replicas.reserve.needed_bytes - 1
        await cluster.sleep(SHORTEN_LOG_AFTER_S + 5)
        for host in cluster.nodes:
            LimitedDisk(cluster, host, spare_bytes=-500 * KiB)
        await cluster.sleep(2)
        with pytest.raises(Overloaded):
            await client.put("other", "value")

        await client.delete(prefix="key")
        await client.put("other", "value", timeout=2 * RECENT_S)

    run(scenario, **SETTINGS)


def test_the_request_of_a_node_that_does_not_vote_in_a_shard_is_ignored():
    async def scenario(cluster):
        client = await sharded(cluster, paused=True)
        await overwrite(cluster, client, "key", 5 * len(VALUE))
        await cluster.sleep(NEW_LEADER_GRACE_S)
        leader = cluster.must_lead
        machine = leader.up.group.machine
        request = Notices(discards=[Discard(group=1, through=2)])

        for sender, compacted in ((outsiders(cluster, 1)[0], 0), (cluster.followers[0], 3)):
            leader.up.replicas.disk.recovery._serve(sender.id, request)
            await cluster.sleep(1)
            assert machine.compact_revision == compacted

    run(scenario, size=4, placement=THREE)


def test_history_can_be_kept_at_the_price_of_rejected_writes():
    async def scenario(cluster):
        client = cluster.client(timeout=2.0)
        LimitedDisk(cluster, cluster.must_lead, spare_bytes=1000 * KiB)
        with pytest.raises(Overloaded, match=r"History takes [1-9]\d{5} bytes"):
            await overwrite(cluster, client, "key", SPARE_BYTES)
        await cluster.sleep(2 * RECENT_S)
        assert cluster.must_lead.up.group.machine.compact_revision == 0

    run(scenario, size=1, history=History(discard_if_disk_low=False), **SETTINGS)


def test_the_size_limit_bounds_the_history_but_respects_a_hold():
    limit = 300 * KiB

    async def scenario(cluster):
        client = cluster.client()
        hosted = cluster.must_lead.up.replicas.hosted[1]
        await client.put("key", "held")
        async with held_cut(client) as hold:
            await overwrite(cluster, client, "key", 4 * limit)
            assert (await client.get("key", revision=hold.cut)).value == b"held"

        await cluster.sleep(2 * CHECK_INTERVAL_S)
        assert limit // 2 < hosted.history_bytes <= limit
        assert not await discard_events(cluster, client)

    run(scenario, history=History(retain_bytes=limit), **SETTINGS)


def test_a_low_disk_truncates_only_the_log_that_every_replica_has():
    async def scenario(cluster):
        client = cluster.client()
        leader, stopped = cluster.must_lead, cluster.followers[0]
        log = leader.up.replicas.log
        stopped.kill()
        for number in range(80):
            await client.put(f"key {number}", VALUE)
        leader.disk.free_bytes = leader.up.replicas.reserve.low_bytes - 100 * KiB
        await cluster.sleep(5)
        assert log.base(1) == 0

        stopped.start()
        await cluster.until(lambda: log.held(1).bytes < LOG.segment_bytes, 10)
        assert stopped.up.replicas.hosted[1].sink.installed == 0

    run(scenario, **SETTINGS)
