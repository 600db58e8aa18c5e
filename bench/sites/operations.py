"""The client process of `bench.sites.round_trips`. It prints the duration of each operation in seconds, as JSON.

python -m bench.sites.operations SYSTEM ENDPOINT
"""

import asyncio
import json
import statistics
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from time import perf_counter
from typing import Any

from bench.comparison import ETCD, Sample
from bench.sites.value_clients import connect

type Operation = Callable[[], Awaitable[object]]

GET = "Get, on average"
WEIGHTED_GET = 'Get with `"weighted"`, on average'
TRANSFER = "Transaction function with 2 reads, one shard"
LONG_TRANSFER = "Transaction function with 5 reads, one shard"
CROSS_SHARD_TRANSFER = "Transaction function with 2 reads, two shards"
READ_ONLY = "Function that only reads, two shards"

_KEYS = (b"a", b"b", b"c", b"d", b"e", b"z")
"""Only the last key is in the second shard."""
_SETTLE_S = 0.1
"""The pause after a cross-shard transaction, so that the next call does not wait for the release of its keys."""


def _ostraka(client: Any, weighted: Any) -> dict[str, Operation]:
    queue = client.queue("jobs")

    async def update(tx: Any, *keys: bytes) -> None:
        for key in keys:
            tx.put(key, b"%d" % (int((await tx.get(key)).value) + 1))

    async def read(tx: Any, *keys: bytes) -> list[object]:
        return [await tx.get(key) for key in keys]

    async def job() -> None:
        await queue.put("job")
        await (await queue.take()).ack()

    return {
        WEIGHTED_GET: partial(weighted.get, b"a"),
        TRANSFER: partial(client.transactional(update), b"a", b"b"),
        LONG_TRANSFER: partial(client.transactional(update), *_KEYS[:5]),
        CROSS_SHARD_TRANSFER: partial(client.transactional(update), b"a", b"z"),
        READ_ONLY: partial(client.transactional(read), b"a", b"z"),
        "Put, take and acknowledge a job": job,
    }


def _etcd(client: Any) -> dict[str, Operation]:
    txn = client.transactions

    async def update(*keys: bytes) -> None:
        found = [await client.get(key) for key in keys]
        unchanged = [txn.mod(each.key) == each.mod_revision for each in found]
        puts = [txn.put(each.key, b"%d" % (int(each.value) + 1)) for each in found]
        succeeded, _ = await client.transaction(unchanged, puts, [])
        assert succeeded

    return {TRANSFER: partial(update, b"a", b"b"), LONG_TRANSFER: partial(update, *_KEYS[:5])}


async def _duration_s(name: str, operation: Operation) -> float:
    """Return the median duration after a warm-up. For gets, which go to several nodes, return a mean."""
    is_balanced = name in (GET, WEIGHTED_GET)
    warm_up, calls = (20, 50) if is_balanced else (1, 5)
    durations = []
    for _ in range(warm_up + calls):
        began = perf_counter()
        await operation()
        durations.append(perf_counter() - began)
        if name in (CROSS_SHARD_TRANSFER, READ_ONLY):
            await asyncio.sleep(_SETTLE_S)

    measured = durations[warm_up:]
    return statistics.mean(measured) if is_balanced else statistics.median(measured)


async def _measure(system: str, endpoint: str) -> Sample:
    async def lock() -> None:
        async with client.lock(b"lock"):
            pass

    async def first_put() -> None:
        async with connect(system, endpoint) as new:
            await new.put(b"f", b"1")

    rotation = {} if system == ETCD else {"balancer": "round_robin"}
    async with connect(system, endpoint, **rotation) as client, connect(system, endpoint) as weighted:
        await asyncio.gather(*(client.put(key, b"0") for key in _KEYS))
        operations: dict[str, Operation] = {
            "Put": partial(client.put, b"f", b"1"),
            GET: partial(client.get, b"a"),
            **(_etcd(client) if system == ETCD else _ostraka(client, weighted)),
            "Lock and unlock": lock,
            "Connect, put and close": first_put,
        }
        return {name: await _duration_s(name, operation) for name, operation in operations.items()}


if __name__ == "__main__":
    print(json.dumps(asyncio.run(_measure(*sys.argv[1:]))), flush=True)
