"""A client that waits for a lock at a partitioned leader moves to the new leader in time."""

import asyncio

import pytest

from tests.simulation.stack.simulator.cluster import Cluster, run

pytestmark = pytest.mark.simulation


@pytest.mark.deep
def test_the_waiter_keeps_its_place_in_the_queue() -> None:
    async def scenario(cluster: Cluster) -> None:
        served, others = [], [node.address for node in cluster.followers]
        await cluster.client().lock("door", timeout=100, renew=False).acquire()

        async def wait(name, *nodes):
            async with cluster.client(*nodes).lock("door"):
                served.append(name)

        first = asyncio.create_task(wait("first"))
        await cluster.sleep(1.0)
        cluster.cut_off([cluster.must_lead], 60.0)
        await cluster.sleep(6.0)
        second = asyncio.create_task(wait("second", *others))
        await cluster.sleep(1.0)
        await cluster.client(*others).lock("door").release_by_force()
        await asyncio.gather(first, second)
        assert served == ["first", "second"]

    run(scenario)
