"""Complete nodes with slow disks."""

import asyncio

import pytest

from ostraka.v1.common_pb2 import DEADLINE, SHUTTING_DOWN
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import PutRequest
from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation


@pytest.mark.deep
def test_a_sync_that_takes_longer_than_an_election_timeout_does_not_depose_the_leader() -> None:
    async def scenario(cluster: Cluster) -> None:
        leader = cluster.must_lead
        ballot = leader.up.group.replica.ballot
        for node in cluster.nodes:
            node.disk.slowness["log"] = 1000.0  # a sync takes half a second, sometimes two
        async with cluster.client(timeout=60.0) as client:
            for _ in range(5):
                await asyncio.gather(*(client.put(f"{i}", "v") for i in range(3)))
        for node in cluster.nodes:
            assert node.up.group.replica.ballot == ballot
        assert cluster.leader is leader

    run(scenario)


@pytest.mark.deep
def test_a_failed_node_that_waits_for_its_disk_meets_deadlines_and_rejects_new_requests() -> None:
    async def scenario(cluster: Cluster) -> None:
        leader, replies = cluster.must_lead, list[Reply]()
        await cluster.client().put("for the store", "")
        cluster.followers[0].kill()  # The quorum now needs the leader's disk.
        leader.disk.slowness["log"] = 1e7
        put = Command(put=PutRequest(key=b"a")).SerializeToString()
        leader.process.call(leader.up.gateway.submit, put, 6000, replies.append)
        await cluster.sleep(0.01)
        leader.disk.fill(0)  # the next flush of the store fails
        await cluster.sleep(6.1)
        leader.process.call(leader.up.gateway.submit, put, 6000, replies.append)
        reported = [(each.error.detail.reason, each.error.detail.surely_not_done) for each in replies]
        assert reported == [(DEADLINE, False), (SHUTTING_DOWN, True)]

    run(scenario)
