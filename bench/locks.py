"""Compares Ostraka's locks on three replicating nodes with redis-py's locks on one Redis that syncs every write.

Both are called from asyncio tasks. A call acquires a lock and releases it immediately.
"""

import asyncio
import contextlib
import importlib
from collections.abc import Callable
from functools import partial
from typing import Any

from bench import clusters, comparison, servers
from bench.comparison import OSTRAKA, Sample
from bench.servers import REDIS
from ostraka.aio import Client

TTL_S = 10

LOADS = {"1 caller": (1, 1), "100 callers, 100 locks": (100, 100), "20 callers, 1 lock": (20, 1)}
"""The number of callers and of locks."""

type Connect = Callable[[], contextlib.AbstractAsyncContextManager[Any]]
"""Returns a client of either system. Both have the method `lock(name, timeout=...)`."""


def measure(callers: int, locks: int, seconds: float, connect: Connect) -> Sample:
    async def run() -> Sample:
        async def lock_and_unlock(caller: int) -> None:
            async with client.lock(f"bench {caller % locks}", timeout=TTL_S):
                pass

        async with connect() as client:
            return await comparison.closed_loop(lock_and_unlock, callers, seconds)

    return asyncio.run(run())


def main() -> None:
    options = comparison.parser("locks", __doc__, rounds=5, seconds=4.0).parse_args()
    from_url = importlib.import_module("redis.asyncio").from_url
    with clusters.temporary(clusters.flushing_often(clusters.ostraka())) as cluster, servers.redis() as redis:
        sides: dict[str, Connect] = {
            OSTRAKA: partial(Client, cluster.endpoints, timeout=30.0),
            REDIS: partial(from_url, redis.url, max_connections=1000),
        }
        loads = {
            name: comparison.alternate(name, sides, partial(measure, *load, options.seconds), options.rounds)
            for name, load in LOADS.items()
        }
    versions = {REDIS: redis.version, "redis-py": importlib.import_module("redis").__version__}
    comparison.publish(options, loads, versions)


if __name__ == "__main__":
    main()
