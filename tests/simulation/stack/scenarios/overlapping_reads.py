"""A distant follower has several requests for a read index in flight whenever a write is acknowledged."""

from __future__ import annotations

import asyncio

from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.sites import Distance
from tests.simulation.violation import Violation


def read_after_each_write(seed: int) -> None:
    """Raise `Violation` if a get at the follower misses the write that has just returned."""

    async def scenario(cluster: Cluster) -> None:
        follower = cluster.followers[0]
        writer = cluster.client(near=cluster.must_lead)
        reader = cluster.client(near=follower, zone=follower.config.zone, stay_in_zone=True)
        await writer.put("key", "")
        await reader.get("key")
        await cluster.sleep(2)  # The nodes measure their round trips.

        for number in range(5):
            value = b"%d" % number
            put = asyncio.ensure_future(writer.put("key", value))
            await cluster.sleep(0.04)
            earlier = asyncio.ensure_future(reader.get("key"))
            await put
            if (await reader.get("key")).value != value:
                raise Violation("P10", "a get has missed a write that was acknowledged before it began")
            await earlier

    run(scenario, seed=seed, distance=Distance(0.12), zones=3)
