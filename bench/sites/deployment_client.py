"""The client process of `bench.sites.deployments`.

    python -m bench.sites.deployment_client SYSTEM ENDPOINT CALLERS VALUE_BYTES SECONDS

The process prints "ready" once it is connected, starts at the next line on standard input, and prints its figures as
JSON. ENDPOINT is the node at the site HOME.
"""

import asyncio
import json
import random
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from time import perf_counter
from typing import Any

from bench.comparison import ETCD, P50, RATE, Sample, closed_loop
from bench.sites.network import HOME, SITES
from bench.sites.value_clients import connect, ready

PUT_LATENCY = "put p50 ms"
ROTATING_GET = "get in rotation, mean ms"
NEAREST_GET = "get at the nearest node, mean ms"

_TIMEOUT_S = 60
_WARM_UP_S = 0.5
"""Covers the slow start of TCP at a round trip of 40 ms."""
_WARM_UP_ROTATIONS = 2


async def _readers(system: str, endpoint: str, stack: AsyncExitStack) -> dict[str, list[Any]]:
    """Return, for each read policy, the clients that send three consecutive gets."""

    async def connected(address: str, **options: Any) -> Any:
        return await stack.enter_async_context(connect(system, address, timeout=_TIMEOUT_S, **options))

    if system == ETCD:  # aetcd has no balancer, so the rotation needs a client for each node.
        nearest = await connected(endpoint)
        addresses = [member.client_urls[0].removeprefix("http://") async for member in nearest.members()]
        rotating = [await connected(address) for address in addresses]
    else:
        nearest = await connected(endpoint, zone=f"s{HOME}", stay_in_zone=True)
        rotating = [await connected(endpoint, balancer="round_robin")] * len(SITES)
    return {ROTATING_GET: rotating, NEAREST_GET: [nearest] * len(SITES)}


async def _mean_get_ms(clients: Sequence[Any], key: bytes, value: bytes, seconds: float) -> float:
    """Return the mean latency of whole rotations. A median would ignore the one node in three that is near."""

    async def rotate() -> None:
        for client in clients:
            found = await client.get(key)
            assert found.value == value

    for _ in range(_WARM_UP_ROTATIONS):
        await rotate()

    gets = 0
    began = perf_counter()
    while not gets or perf_counter() < began + seconds:
        await rotate()
        gets += len(clients)
    return 1000 * (perf_counter() - began) / gets


async def _measure(system: str, endpoint: str, callers: int, value_bytes: int, seconds: float) -> Sample:
    """Time the puts and gets of one caller, and then the puts of all. Each has its own key in the first shard."""
    keys = [b"k/%d" % number for number in range(callers)]
    values = [random.randbytes(value_bytes) for _ in keys]

    async def put(number: int) -> None:
        await client.put(keys[number], values[number])

    async with connect(system, endpoint, timeout=_TIMEOUT_S) as client:
        await put(0)
        await ready()

        figures = {PUT_LATENCY: (await closed_loop(put, 1, seconds / 4, _WARM_UP_S))[P50]}
        async with AsyncExitStack() as stack:
            for policy, readers in (await _readers(system, endpoint, stack)).items():
                figures[policy] = await _mean_get_ms(readers, keys[0], values[0], seconds / 5)
        figures[RATE] = (await closed_loop(put, callers, seconds, _WARM_UP_S))[RATE]
        return figures


def main() -> None:
    system, endpoint, callers, value_bytes, seconds = sys.argv[1:]
    figures = asyncio.run(_measure(system, endpoint, int(callers), int(value_bytes), float(seconds)))
    print(json.dumps(figures), flush=True)


if __name__ == "__main__":
    main()
