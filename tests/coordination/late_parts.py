"""Creates the parts of cross-shard transactions that a shard applies after later writes."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import patch

from ostraka_server.coordination.txn.resolver import TxnResolver
from tests.simulation.stack.simulator.cluster import Cluster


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
