"""Distant nodes report their round trips, and distance alone is not reported as a problem."""

import asyncio

import pytest

from ostraka._protocol.health.verdict import Health, verdict_of
from ostraka_cli.cluster.status import LAST_REQUEST_S
from ostraka_cli.cluster.survey import survey
from ostraka_server.services.status.overview import Overview
from tests.simulation.stack.simulator.cluster import DEFAULTS, run
from tests.simulation.stack.simulator.sites import MBIT, Distance

pytestmark = pytest.mark.simulation

FAR = Distance(0.12, 100 * MBIT)
ROUND_TRIP_MS = pytest.approx(120, abs=5)


async def until_ready(cluster):
    await cluster.until(lambda: all(host.serves and host.up.node.status.ready for host in cluster.nodes), 10.0)


@pytest.mark.deep
def test_a_distant_cluster_stays_healthy_and_ready_under_writes():
    async def scenario(cluster):
        await until_ready(cluster)
        writer = cluster.client(near=cluster.must_lead)
        node = cluster.followers[0].up.node
        overview = Overview(node.status, node.rpcs, node.surroundings.clock)

        async def write():
            while cluster.now < end:
                await writer.put("key", "value")
                assert [host.up.node.status.problems() for host in cluster.nodes] == [[]] * 3

        async def inspect():
            while cluster.now < end:
                verdict = verdict_of(await survey(cluster.client(), lambda: LAST_REQUEST_S))
                assert (verdict.health, list(verdict.warnings)) == (Health.HEALTHY, [])

                page = await overview.document()
                assert page["problems"] == page["warnings"] == []
                assert [(each["state"], each["round_trip_ms"]) for each in page["links"]] == [("up", ROUND_TRIP_MS)] * 6
                await cluster.sleep(2.0)

        end = cluster.now + 15.0
        await asyncio.gather(write(), inspect())

    run(scenario, distance=FAR, **DEFAULTS)


@pytest.mark.deep
def test_a_link_that_is_down_has_no_round_trip():
    async def scenario(cluster):
        def links():
            return {each.node: (each.up, each.round_trip_ms) for each in cluster.nodes[0].up.node.status.links()}

        await until_ready(cluster)
        cluster.wires.cut([(1, 2)], 8.0)
        await cluster.until(lambda: links() == {"n2": (False, 0), "n3": (True, ROUND_TRIP_MS)}, 6.0)
        await cluster.until(lambda: links()["n2"] == (True, ROUND_TRIP_MS), 15.0)

    run(scenario, distance=FAR)
