"""The responses of the Queue service carry logical times that order a worker's next writes after its last ones."""

import pytest

from ostraka._aio.queue.producer import PUT
from ostraka._aio.queue.remote import ACKNOWLEDGE, TAKE
from ostraka.v1.queue_pb2 import AcknowledgeJobRequest, PutJobRequest, TakeJobsRequest
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from tests.server.routing.coordination.late_parts import now_ms
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation


def call(cluster, host, method, request):
    """Call a node as a client that has seen no response yet."""
    return cluster.client()._core.caller.call_node(host.address, method, request, timeout=60)


def move_clock_ahead(cluster):
    """Make the next write to the first shard reach a time far ahead of the wall clocks, and return that time."""
    time = 1000 * (now_ms(cluster) + 3_600_000)
    for group in cluster.groups(FIRST_GROUP):
        group.proposer.raise_clock(time)
    return time


def test_a_forwarded_take_reports_a_time_after_the_put_of_its_job():
    async def scenario(cluster):
        await cluster.client().split("m")  # A single shard reports no time.
        ahead = move_clock_ahead(cluster)
        await call(cluster, cluster.must_lead, PUT, PutJobRequest(queue=b"a"))
        taken = await call(cluster, cluster.followers[0], TAKE, TakeJobsRequest(queue=b"a", seen_time=1))
        assert taken.jobs and taken.header.time >= ahead

    run(scenario)


def test_an_acknowledgement_reports_a_time_after_its_operations():
    async def scenario(cluster):
        await cluster.client().split("m")
        node = cluster.must_lead
        await call(cluster, node, PUT, PutJobRequest(queue=b"a"))
        (job,) = (await call(cluster, node, TAKE, TakeJobsRequest(queue=b"a"))).jobs

        ahead = move_clock_ahead(cluster)
        request = AcknowledgeJobRequest(receipt=job.receipt, operations=[{"put": {"key": b"key"}}])
        assert (await call(cluster, node, ACKNOWLEDGE, request)).header.time >= ahead

    run(scenario, size=1)
