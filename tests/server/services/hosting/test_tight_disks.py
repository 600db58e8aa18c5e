"""Disks that have free space above their reserve, but not enough for every copy of a store."""

from unittest.mock import patch

import pytest

from ostraka_server.base.config import KiB, Log
from ostraka_server.services.hosting.split_preparation import SplitPreparation
from tests.simulation.stack.simulator.cluster import run

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

SHORT_LOG = Log(segment_bytes=512 * KiB, retain_entries=10)


def test_a_node_without_space_for_the_copy_of_a_split_leads_no_shard_until_it_has_space():
    async def scenario(cluster):
        client = cluster.client()
        for number in range(40):
            await client.put(f"k{number % 4} {number}", bytes(10 * KiB))
        await cluster.sleep(5)
        tight = cluster.followers[0]
        replicas, plenty = tight.up.replicas, tight.disk.free_bytes
        tight.leave_disk_space(spare_bytes=200 * KiB)
        await cluster.sleep(1)
        with patch.object(SplitPreparation, "voters_without_room", return_value=[]):  # The disk fills after the check.
            await client.split("k1")
        await cluster.sleep(1)
        assert tight.up.serving.control.balancer.declines_shards
        await cluster.sleep(9)
        assert replicas.reserve.refusal is None
        assert not any(group.leads for group in replicas.groups.values())
        tight.disk.free_bytes = plenty
        await cluster.until(lambda: tight.up.node.status.ready, 5)
        assert not tight.up.serving.control.balancer.declines_shards

    run(scenario, log=SHORT_LOG)


def test_concurrent_snapshots_of_several_shards_do_not_use_the_reserve():
    def images_bytes(host):
        hosted = host.up.replicas.hosted.values() if host.serves else ()
        copied = [each.source._snapshot for each in hosted if not each.source._is_pinned]
        made = [snapshot.image.size for snapshot in copied if snapshot]
        return sum(made) + sum(each.sink._transfer.offer.size for each in hosted if each.sink._transfer)

    async def scenario(cluster):
        client, away = cluster.client(), cluster.nodes[2]
        for shard in range(1, 5):
            await client.split(f"k{shard}")
        await cluster.sleep(5)
        away.kill()
        for number in range(150):
            await client.put(f"k{number % 5} {number}", bytes(10 * KiB))
        await cluster.sleep(8)
        replicas = cluster.nodes[0].up.replicas
        spare_bytes = max(each.files.factory.size for each in replicas.hosted.values()) * 3 // 2
        goal = {number: group.machine.applied_slot for number, group in replicas.groups.items()}
        for host in cluster.nodes:
            host.disk.free_bytes = replicas.reserve.needed_bytes + spare_bytes
        await cluster.sleep(1)
        away.start()
        end = cluster.now + 60
        while not away.serves or any(away.up.replicas.groups[n].machine.applied_slot < at for n, at in goal.items()):
            assert cluster.now < end
            await cluster.sleep(0.002)
            for host in cluster.nodes:
                assert images_bytes(host) <= spare_bytes
                host.disk.free_bytes = replicas.reserve.needed_bytes + spare_bytes - images_bytes(host)
        assert sum(each.sink.installed for each in away.up.replicas.hosted.values()) == 5

    run(scenario, log=SHORT_LOG)
