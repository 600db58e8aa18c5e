"""One client process of `bench.python_clients`. The load is the same for all client libraries.

    python -m bench.python_callers LIBRARY ENDPOINT CALLERS BALANCER

The process connects, and prints the versions of its libraries. For each line `OPERATION SECONDS` on standard input, it
then runs one load and prints a `Sample`. All output is JSON, with one value per line. An asyncio process first puts
every key, so that gets find a value and compares succeed.
"""

import asyncio
import json
import os
import random
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module, metadata
from typing import Any, NamedTuple

from bench.watch_clients import host_and_port

KEYS = [b"k/%04d" % number for number in range(1000)]
VALUE = b"v" * 128
WARM_UP_S = 0.2
LOCK_TTL_S = 600
"""etcd's clients leave one lease behind for each lock. It must not expire, and cause work, during a later round."""


class Sample(NamedTuple):
    """The calls that a process has completed, and the elapsed time and CPU time. The CPU time covers all threads."""

    calls: int
    seconds: float
    cpu_seconds: float

    def since(self, earlier: Sample) -> Sample:
        return Sample(
            self.calls - earlier.calls, self.seconds - earlier.seconds, self.cpu_seconds - earlier.cpu_seconds
        )


class Store(NamedTuple):
    """The operations of a connected client. For asyncio, their results must be awaited."""

    put: Callable[[bytes], Any]
    get: Callable[[bytes], Any]
    cas: Callable[[bytes], Any]
    lock: Callable[[str], Any]
    """Returns a context manager."""


def _ostraka(library: str, endpoint: str, balancer: str) -> Store:
    client = import_module(library).Client(endpoint, balancer=balancer)
    txn = import_module("ostraka.txn")
    return Store(
        lambda key: client.put(key, VALUE),
        client.get,
        lambda key: client.txn([txn.version(key) > 0], then=[txn.Put(key, VALUE)]),
        lambda name: client.lock(name, timeout=LOCK_TTL_S),
    )


def _etcd(library: str, endpoint: str) -> Store:
    module = import_module(library)
    client = (module.Client if library == "aetcd" else module.client)(*host_and_port(endpoint))
    txn = client.transactions
    return Store(
        lambda key: client.put(key, VALUE),
        client.get,
        lambda key: client.transaction(compare=[txn.version(key) > 0], success=[txn.put(key, VALUE)], failure=[]),
        lambda name: client.lock(name.encode() if library == "aetcd" else name, ttl=LOCK_TTL_S),
    )


def _connect(library: str, endpoint: str, balancer: str) -> Store:
    return _ostraka(library, endpoint, balancer) if library.startswith("ostraka") else _etcd(library, endpoint)


class Load:
    """One run of an operation by several callers, each of which waits for a response before its next call."""

    def __init__(self, store: Store, operation: str, callers: int) -> None:
        self._call = getattr(store, operation)
        self._is_lock = operation == "lock"
        self._completed = [0] * callers
        self._running = True

    def in_threads(self, seconds: float) -> Sample:
        """Run each caller in a thread. Raises the error of a failed call."""
        with ThreadPoolExecutor(len(self._completed)) as pool:
            try:
                callers = [pool.submit(self._thread, number) for number in range(len(self._completed))]
                time.sleep(WARM_UP_S)
                before = self._sample()
                time.sleep(seconds)
                after = self._sample()
            finally:
                self._running = False
        for caller in callers:
            caller.result()
        return after.since(before)

    async def in_tasks(self, seconds: float) -> Sample:
        """Run each caller in a task. Raises the errors of failed calls."""
        async with asyncio.TaskGroup() as group:
            for number in range(len(self._completed)):
                group.create_task(self._task(number))
            await asyncio.sleep(WARM_UP_S)
            before = self._sample()
            await asyncio.sleep(seconds)
            after = self._sample()
            self._running = False
        return after.since(before)

    def _thread(self, number: int) -> None:
        name = _lock_name(number)
        while self._running:
            if self._is_lock:
                with self._call(name):
                    pass
            else:
                self._call(random.choice(KEYS))
            self._completed[number] += 1

    async def _task(self, number: int) -> None:
        name = _lock_name(number)
        while self._running:
            if self._is_lock:
                async with self._call(name):
                    pass
            else:
                await self._call(random.choice(KEYS))
            self._completed[number] += 1

    def _sample(self) -> Sample:
        return Sample(sum(self._completed), time.perf_counter(), time.process_time())


def _lock_name(caller: int) -> str:
    return f"l/{os.getpid()}/{caller}"


def _versions(library: str) -> dict[str, str]:
    """Return the versions of the packages that a library consists of."""
    implementation = import_module("google.protobuf.internal.api_implementation").Type()
    packages = ("h2",) if library.startswith("ostraka") else (library, "grpcio")
    return {
        **{package: metadata.version(package) for package in packages},
        "protobuf": f"{metadata.version('protobuf')} ({'pure Python' if implementation == 'python' else 'native'})",
    }


def _print(result: object) -> None:
    print(json.dumps(result), flush=True)


def _with_threads(library: str, endpoint: str, callers: int, balancer: str) -> None:
    store = _connect(library, endpoint, balancer)
    store.get(KEYS[0])
    _print(_versions(library))
    for line in sys.stdin:
        operation, seconds = line.split()
        _print(Load(store, operation, callers).in_threads(float(seconds)))


async def _with_tasks(library: str, endpoint: str, callers: int, balancer: str) -> None:
    store = _connect(library, endpoint, balancer)
    for first in range(0, len(KEYS), callers):
        await asyncio.gather(*map(store.put, KEYS[first : first + callers]))
    _print(_versions(library))
    while line := await asyncio.to_thread(sys.stdin.readline):
        operation, seconds = line.split()
        _print(await Load(store, operation, callers).in_tasks(float(seconds)))


def main() -> None:
    library, endpoint, callers, balancer = sys.argv[1:]
    if library in ("ostraka.aio", "aetcd"):
        asyncio.run(_with_tasks(library, endpoint, int(callers), balancer))
    else:
        _with_threads(library, endpoint, int(callers), balancer)


if __name__ == "__main__":
    main()
