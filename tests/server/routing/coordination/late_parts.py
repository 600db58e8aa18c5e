"""Creates the parts of cross-shard transactions that a shard applies after later writes."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import patch

from ostraka.txn import Put
from ostraka_server.routing.coordination.txn.resolver import TxnResolver
from tests.simulation.stack.helpers.transactions import nothing_is_left, three_shards
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient


def now_ms(cluster: Cluster) -> int:
    return cluster.nodes[0].wall.unix_ms()


@asynccontextmanager
async def resolves_withheld() -> AsyncIterator[None]:
    released = asyncio.Event()
    resolve = TxnResolver._resolve

    async def resolve_late(*arguments, **options) -> bool:
        await released.wait()
        return await resolve(*arguments, **options)

    with patch.object(TxnResolver, "_resolve", resolve_late):
        yield
    released.set()


async def with_late_key(cluster: Cluster) -> tuple[SimulatedClient, int]:
    """Return a client, and a time after the commit of "a" and "y", but before the put of "x" and the resolve of "y"."""
    client = await three_shards(cluster)
    await cluster.sleep(2)
    async with resolves_withheld():
        await client.txn(then=[Put("a", ""), Put("y", "")])
        await cluster.sleep(1.1)
        at_ms = now_ms(cluster)
        await cluster.sleep(1.1)
        await client.put("x", "")
    await nothing_is_left(cluster)
    return client, at_ms
