"""The watchers of `bench.watches`. Each measurement has a process of its own, and is the same for all client libraries.

    python -m bench.watch_clients LIBRARY latency WATCHED_ENDPOINT LEADER_ENDPOINT PUTS
    python -m bench.watch_clients LIBRARY rate WATCHED_ENDPOINT WATCHERS SECONDS
    python -m bench.watch_clients ostraka.aio hold WATCHED_ENDPOINT WATCHES

The process prints an empty line once its watches have started, and then its result as JSON. Its parent then kills it.
"""

from __future__ import annotations

import asyncio
import json
import os
import queue
import sys
import threading
import time
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable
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
WARM_UP_S = 0.5


class Library(NamedTuple):
    """A client library. Each of its clients has a method `put(key, value)`."""

    connect: Callable[[str], Any]
    """Returns a client that sends its watches to this endpoint."""
    watch: Callable[[Any, bytes], Any]
    """Starts a watch of a prefix, and returns an iterable of events. For asyncio, the result must be awaited."""
    is_async: bool


def _ostraka(module: str, *, is_async: bool) -> Library:
    return Library(
        lambda endpoint: import_module(module).Client(endpoint, balancer={endpoint: 1e9}, timeout=30.0),
        lambda client, prefix: client.watch(prefix=prefix),
        is_async,
    )


def host_and_port(endpoint: str) -> tuple[str, int]:
    host, _, port = endpoint.rpartition(":")
    return host, int(port)


LIBRARIES = {
    "ostraka.aio": _ostraka("ostraka.aio", is_async=True),
    "ostraka": _ostraka("ostraka", is_async=False),
    "aetcd": Library(
        lambda endpoint: import_module("aetcd").Client(*host_and_port(endpoint)),
        lambda client, prefix: client.watch_prefix(prefix),
        is_async=True,
    ),
    "etcd3": Library(
        lambda endpoint: import_module("etcd3").client(*host_and_port(endpoint)),
        lambda client, prefix: client.watch_prefix(prefix)[0],
        is_async=False,
    ),
}


class Tasks:
    """The measurements for asyncio, with one task for each watcher."""

    def __init__(self, library: Library, endpoint: str) -> None:
        self._library = library
        self._client = library.connect(endpoint)
        self._tasks: list[asyncio.Task[None]] = []

    async def latency(self, leader: str, puts: str) -> list[float]:
        """Return the times in seconds from the start of each put until the watcher has its event."""
        writer, arrivals, latencies = self._library.connect(leader), asyncio.Queue[float](), []
        await self._watch(LATENCY_KEY, lambda: arrivals.put_nowait(perf_counter()))
        print(flush=True)
        for _ in range(WARM_UP_PUTS + int(puts)):
            await asyncio.sleep(PAUSE_S)
            began = perf_counter()
            await writer.put(LATENCY_KEY, VALUE)
            latencies.append(await arrivals.get() - began)
        return latencies[WARM_UP_PUTS:]

    async def rate(self, watchers: str, seconds: str) -> float:
        """Return the events per second that all watchers of a load's keys receive together."""
        counters = [_Counter() for _ in range(int(watchers))]
        for counter in counters:
            await self._watch(LOAD_PREFIX, counter.add)
        print(flush=True)
        while not _total(counters):
            await asyncio.sleep(PAUSE_S)
        await asyncio.sleep(WARM_UP_S)
        began, before = perf_counter(), _total(counters)
        await asyncio.sleep(float(seconds))
        return (_total(counters) - before) / (perf_counter() - began)

    async def hold(self, watches: str) -> int:
        """Hold one watch of a load's keys, and others that match no key, until standard input ends.

        Returns the number of events that were received.
        """
        counter = _Counter()
        prefixes = [LOAD_PREFIX, *(b"%s%08d/" % (LOAD_PREFIX, number) for number in range(1, int(watches)))]
        for first in range(0, len(prefixes), 500):
            await asyncio.gather(*(self._watch(prefix, counter.add) for prefix in prefixes[first : first + 500]))
        print(flush=True)
        await asyncio.to_thread(sys.stdin.read)
        for task in self._tasks:
            assert not task.done(), f"a watch has ended: {task.exception()!r}"
        return counter.count

    async def _watch(self, prefix: bytes, on_event: Callable[[], None]) -> None:
        async def consume(events: AsyncIterable[object]) -> None:
            async for _ in events:
                on_event()

        self._tasks.append(asyncio.create_task(consume(await self._library.watch(self._client, prefix))))


class Threads:
    """The same measurements for blocking clients, with one thread for each watcher."""

    def __init__(self, library: Library, endpoint: str) -> None:
        self._library = library
        self._client = library.connect(endpoint)

    def latency(self, leader: str, puts: str) -> list[float]:
        writer, arrivals, latencies = self._library.connect(leader), queue.SimpleQueue[float](), []
        self._watch(LATENCY_KEY, lambda: arrivals.put(perf_counter()))
        print(flush=True)
        for _ in range(WARM_UP_PUTS + int(puts)):
            time.sleep(PAUSE_S)
            began = perf_counter()
            writer.put(LATENCY_KEY, VALUE)
            latencies.append(arrivals.get() - began)
        return latencies[WARM_UP_PUTS:]

    def rate(self, watchers: str, seconds: str) -> float:
        counters = [_Counter() for _ in range(int(watchers))]
        for counter in counters:
            self._watch(LOAD_PREFIX, counter.add)
        print(flush=True)
        while not _total(counters):
            time.sleep(PAUSE_S)
        time.sleep(WARM_UP_S)
        began, before = perf_counter(), _total(counters)
        time.sleep(float(seconds))
        return (_total(counters) - before) / (perf_counter() - began)

    def _watch(self, prefix: bytes, on_event: Callable[[], None]) -> None:
        def consume(events: Iterable[object]) -> None:
            for _ in events:
                on_event()

        threading.Thread(target=consume, args=(self._library.watch(self._client, prefix),), daemon=True).start()


class _Counter:
    def __init__(self) -> None:
        self.count = 0

    def add(self) -> None:
        self.count += 1


def _total(counters: Iterable[_Counter]) -> int:
    return sum(counter.count for counter in counters)


def _report(result: object) -> None:
    """Print the result, and exit when standard input ends, without shutting down any library.

    A normal exit would close the event loop while watches are still open, and the libraries would print tracebacks.
    """
    print(json.dumps(result), flush=True)
    sys.stdin.read()
    os._exit(0)


def main() -> None:
    name, measurement, endpoint, *arguments = sys.argv[1:]
    library = LIBRARIES[name]

    async def in_tasks() -> None:
        result: Awaitable[object] = getattr(Tasks(library, endpoint), measurement)(*arguments)
        _report(await result)

    if library.is_async:
        asyncio.run(in_tasks())
    else:
        _report(getattr(Threads(library, endpoint), measurement)(*arguments))


if __name__ == "__main__":
    main()
