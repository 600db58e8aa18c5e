"""The watchers of `bench.watches`. Each measurement has a process of its own, and is the same for both libraries.

    python -m bench.watch_clients LIBRARY latency WATCHED_ENDPOINT LEADER_ENDPOINT SECONDS
    python -m bench.watch_clients LIBRARY rate WATCHED_ENDPOINT WATCHERS SECONDS

The process prints its result as JSON, and its parent then kills it. For `rate`, it first prints `null` once its watches
have started.
"""

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterable, Awaitable, Callable
from importlib import import_module
from time import perf_counter
from typing import Any, NamedTuple

LOAD_PREFIX = b"key"
"""The prefix of all keys that the load generators put."""
LATENCY_KEY = b"latency"
VALUE = bytes(128)
PAUSE_S = 0.005
"""The pause between an event and the next put, in which the watcher and the cluster become idle."""
WARM_UP_PUTS = 10
WARM_UP_S = 0.4


class Library(NamedTuple):
    """A client library for asyncio. Each of its clients has a method `put(key, value)`."""

    connect: Callable[[str], Any]
    """Returns a client that sends its watches to this endpoint."""
    watch: Callable[[Any, bytes], Awaitable[AsyncIterable[object]]]
    """Starts a watch of a prefix."""


def host_and_port(endpoint: str) -> tuple[str, int]:
    host, _, port = endpoint.rpartition(":")
    return host, int(port)


LIBRARIES = {
    "ostraka.aio": Library(
        lambda endpoint: import_module("ostraka.aio").Client(endpoint, balancer={endpoint: 1e9}, timeout=30.0),
        lambda client, prefix: client.watch(prefix=prefix),
    ),
    "aetcd": Library(
        lambda endpoint: import_module("aetcd").Client(*host_and_port(endpoint)),
        lambda client, prefix: client.watch_prefix(prefix),
    ),
}


class Watchers:
    """The measurements, with one task for each watcher."""

    def __init__(self, library: Library, endpoint: str) -> None:
        self._library = library
        self._client = library.connect(endpoint)
        self._tasks: list[asyncio.Task[None]] = []

    async def latency(self, leader: str, seconds: str) -> list[float]:
        """Return the times in seconds from the start of each put until the watcher has its event."""
        writer = self._library.connect(leader)
        arrivals = asyncio.Queue[float]()
        latencies = list[float]()
        await self._watch(LATENCY_KEY, lambda: arrivals.put_nowait(perf_counter()))
        end = perf_counter() + float(seconds)
        while len(latencies) <= WARM_UP_PUTS or perf_counter() < end:
            await asyncio.sleep(PAUSE_S)
            began = perf_counter()
            await writer.put(LATENCY_KEY, VALUE)
            latencies.append(await arrivals.get() - began)
        return latencies[WARM_UP_PUTS:]

    async def rate(self, watchers: str, seconds: str) -> float:
        """Return the events per second that all watchers of a load's keys receive together."""
        events = 0

        def count() -> None:
            nonlocal events
            events += 1

        for _ in range(int(watchers)):
            await self._watch(LOAD_PREFIX, count)
        print("null", flush=True)
        while not events:
            await asyncio.sleep(PAUSE_S)
        await asyncio.sleep(WARM_UP_S)
        began = perf_counter()
        before = events
        await asyncio.sleep(float(seconds))
        while events == before:  # Events arrive in large batches.
            await asyncio.sleep(PAUSE_S)
        return (events - before) / (perf_counter() - began)

    async def _watch(self, prefix: bytes, on_event: Callable[[], None]) -> None:
        async def consume(events: AsyncIterable[object]) -> None:
            async for _ in events:
                on_event()

        self._tasks.append(asyncio.create_task(consume(await self._library.watch(self._client, prefix))))


async def main(library: str, measurement: str, endpoint: str, *arguments: str) -> None:
    print(json.dumps(await getattr(Watchers(LIBRARIES[library], endpoint), measurement)(*arguments)), flush=True)
    sys.stdin.read()
    os._exit(0)  # A normal exit would close the event loop under open watches, and the libraries would print errors.


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
