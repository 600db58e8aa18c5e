"""The client processes of `bench.sites.values`.

    python -m bench.sites.value_clients SYSTEM ENDPOINT write|fill|stand_by ARGUMENT...

A process prints "ready" once it is connected. The next line on standard input starts a load, or stops a bystander.
The process then prints its figures as JSON.
"""

import asyncio
import json
import random
import sys
from collections import Counter
from contextlib import suppress
from importlib import import_module
from time import perf_counter, process_time
from typing import Any

from bench.comparison import ETCD, Sample
from bench.watch_clients import host_and_port

TIMEOUT_S = 5
"""The time limit of a put, which is the SDK's default."""
LOCK_TIMEOUT_S = 5
FILLED_VALUE_BYTES = 100_000

FAILED = "failed puts"
SMALL_PUT = "longest small put s"
LOST_HERE = "locks lost in the shard"
LOST_ELSEWHERE = "locks lost in another shard"


def connect(system: str, endpoint: str, **options: Any) -> Any:
    """Return an asyncio client of either system. Only that system's library is imported."""
    if system == ETCD:
        return import_module("aetcd").Client(*host_and_port(endpoint), **options)
    return import_module("ostraka.aio").Client(endpoint, **options)


def _error_class(system: str) -> Any:
    return import_module("aetcd").ClientError if system == ETCD else import_module("ostraka").OstrakaError


async def ready() -> None:
    """Report that this process is ready, and wait for the next line on standard input."""
    print(json.dumps("ready"), flush=True)
    await asyncio.to_thread(sys.stdin.readline)


async def write(system: str, endpoint: str, callers: float, value_bytes: float, seconds: float) -> Sample:
    """Put values into the first shard. The measured time ends with the last response."""
    outcomes = Counter[str]()
    values = [random.randbytes(int(value_bytes)) for _ in range(int(callers))]

    async def repeat(number: int) -> None:
        while perf_counter() < began + seconds:
            try:
                await client.put(b"big/%d" % number, values[number])
                outcomes["puts"] += 1
            except _error_class(system):
                outcomes[FAILED] += 1

    async with connect(system, endpoint, timeout=TIMEOUT_S) as client:
        await client.put(b"connected", b"")
        await ready()

        began = perf_counter()
        cpu_s = process_time()
        await asyncio.gather(*map(repeat, range(len(values))))
        return {
            "bytes": outcomes["puts"] * value_bytes,
            "s": perf_counter() - began,
            "cpu s": process_time() - cpu_s,
            FAILED: outcomes[FAILED],
        }


async def fill(system: str, endpoint: str, total_bytes: float) -> Sample:
    """Add keys to the first shard: with `put_many`, or with 50 concurrent callers of etcd."""
    numbers = range(int(total_bytes) // FILLED_VALUE_BYTES)
    items = iter([(b"k/%d" % number, random.randbytes(FILLED_VALUE_BYTES)) for number in numbers])

    async def put_each() -> None:
        for key, value in items:  # All callers share this iterator.
            await client.put(key, value)

    async with connect(system, endpoint, timeout=60) as client:
        await client.put(b"connected", b"")
        await ready()

        began = perf_counter()
        await (asyncio.gather(*(put_each() for _ in range(50))) if system == ETCD else client.put_many(items))
        return {"s": perf_counter() - began}


async def stand_by(system: str, endpoint: str) -> Sample:
    """Hold a lock in each shard and put a small value 10 times per second, until a line arrives on standard input."""
    async with connect(system, endpoint, timeout=TIMEOUT_S) as client:
        if system == ETCD:
            locks = {LOST_HERE: client.lock(b"%d" % random.getrandbits(64), ttl=LOCK_TIMEOUT_S)}
        else:
            locks = {
                figure: client.lock(f"{prefix}/{random.getrandbits(64)}", timeout=LOCK_TIMEOUT_S)
                for figure, prefix in ((LOST_HERE, "a"), (LOST_ELSEWHERE, "z"))
            }
        for lock in locks.values():
            await lock.acquire()

        stop = asyncio.create_task(ready())
        longest_s = 0.0
        while not stop.done():
            began = perf_counter()
            with suppress(_error_class(system)):
                renewals = [locks[LOST_HERE].refresh()] if system == ETCD else []  # The SDK renews its own locks.
                await asyncio.gather(client.put(b"bystander", b"1"), *renewals)
            longest_s = max(longest_s, perf_counter() - began)
            await asyncio.sleep(0.1)

        figures = {SMALL_PUT: longest_s}
        for figure, lock in locks.items():
            is_held = await lock.is_acquired() if system == ETCD else bool(lock) and await lock.owned()
            figures[figure] = float(not is_held)
        return figures


def main() -> None:
    system, endpoint, role, *arguments = sys.argv[1:]
    roles: dict[str, Any] = {"write": write, "fill": fill, "stand_by": stand_by}
    print(json.dumps(asyncio.run(roles[role](system, endpoint, *map(float, arguments)))), flush=True)


if __name__ == "__main__":
    main()
