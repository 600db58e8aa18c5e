"""Measures the work queue's rate, the cost of a `take` behind a backlog, and increments of one key relative to puts.

The workers do nothing but take and acknowledge jobs that were put in advance.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import multiprocessing
import statistics
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from multiprocessing.queues import SimpleQueue
from multiprocessing.synchronize import Barrier
from time import perf_counter

import ostraka
from bench import clusters, comparison
from ostraka import aio

WORKERS = 8
CALLERS = 100
BACKLOGS = (1_000, 10_000)
VALUE = bytes(128)
START_SECONDS_MAX = 60

_SPAWN = multiprocessing.get_context("spawn")


def main() -> None:
    parser = comparison.parser("queues", __doc__, rounds=3, seconds=2.0)
    parser.add_argument("--jobs", type=int, default=3000, help="jobs for each kind of worker; default: %(default)s")
    options = parser.parse_args()
    with clusters.temporary() as cluster:
        rounds = [_round(cluster.endpoints, options.jobs, options.seconds) for _ in range(options.rounds)]
    print(json.dumps({name: round(statistics.median(each[name] for each in rounds), 2) for name in rounds[0]}))


def _round(endpoints: str, jobs: int, seconds: float) -> dict[str, float]:
    figures = {}
    for kind, drain in (("tasks", _with_tasks), ("threads", _with_threads), ("processes", _with_processes)):
        asyncio.run(_fill(endpoints, kind, jobs))
        done, elapsed = drain(endpoints, kind)
        assert done == jobs, f"{done} of {jobs} jobs were acknowledged"
        figures[f"{kind}, jobs/s"] = jobs / elapsed
    short, long = asyncio.run(_take_ms(endpoints, min(jobs // 10, BACKLOGS[0] // 5)))
    figures |= {"take ms, short": short, "take ms, long": long, "take ratio": long / short}
    puts, increments = asyncio.run(_put_and_increment_rates(endpoints, seconds))
    figures |= {"puts/s": puts, "increments/s": increments, "increment ratio": increments / puts}
    print({name: round(figure, 2) for name, figure in figures.items()}, file=sys.stderr)
    return figures


async def _fill(endpoints: str, name: str, size: int) -> None:
    """Add jobs to a queue until it has `size` of them."""
    async with aio.Client(endpoints, timeout=60.0) as client:
        queue = client.queue(name)
        missing = iter(range(size - await queue.size()))

        async def produce() -> None:
            for _ in missing:
                await queue.put(VALUE)

        await asyncio.gather(*(produce() for _ in range(CALLERS)))


def _with_tasks(endpoints: str, name: str) -> tuple[int, float]:
    """Empty a queue, and return the number of jobs and the seconds that they took."""

    async def work(queue: aio.Queue) -> int:
        done = 0
        with suppress(ostraka.QueueEmpty):
            while True:
                async with queue.take(timeout=0):
                    done += 1
        return done

    async def drain() -> tuple[int, float]:
        async with aio.Client(endpoints) as client:
            queue, start = client.queue(name), perf_counter()
            return sum(await asyncio.gather(*(work(queue) for _ in range(WORKERS)))), perf_counter() - start

    return asyncio.run(drain())


def _work(queue: ostraka.Queue) -> int:
    done = 0
    with suppress(ostraka.QueueEmpty):
        while True:
            with queue.take(timeout=0):
                done += 1
    return done


def _with_threads(endpoints: str, name: str) -> tuple[int, float]:
    with ostraka.Client(endpoints) as client, ThreadPoolExecutor(WORKERS) as pool:
        start = perf_counter()
        return sum(pool.map(_work, [client.queue(name)] * WORKERS)), perf_counter() - start


def _with_processes(endpoints: str, name: str) -> tuple[int, float]:
    ready, counts = _SPAWN.Barrier(WORKERS + 1), _SPAWN.SimpleQueue()
    workers = [
        _SPAWN.Process(target=_serve, args=(endpoints, name, ready, counts), daemon=True) for _ in range(WORKERS)
    ]
    for worker in workers:
        worker.start()
    ready.wait(START_SECONDS_MAX)
    start = perf_counter()
    done = sum(counts.get() for _ in workers)
    elapsed = perf_counter() - start
    for worker in workers:
        worker.join()
    return done, elapsed


def _serve(endpoints: str, name: str, ready: Barrier, counts: SimpleQueue[int]) -> None:
    with ostraka.Client(endpoints) as client:
        client.get(name)  # Connect before the measurement starts.
        ready.wait(START_SECONDS_MAX)
        done = 0
        try:
            done = _work(client.queue(name))
        finally:
            counts.put(done)


async def _take_ms(endpoints: str, takes: int) -> list[float]:
    """Return the median latency of a `take` for each backlog. The takes alternate between the queues."""
    latencies: dict[str, list[float]] = {f"backlog {size}": [] for size in BACKLOGS}
    for name, size in zip(latencies, BACKLOGS, strict=True):
        await _fill(endpoints, name, size)
    async with aio.Client(endpoints) as client:
        for queue in [client.queue(name) for name in latencies] * takes:
            start = perf_counter()
            async with queue.take(timeout=0):
                latencies[queue.name].append(1000 * (perf_counter() - start))
    return [statistics.median(each) for each in latencies.values()]


async def _put_and_increment_rates(endpoints: str, seconds: float) -> tuple[float, float]:
    async with aio.Client(endpoints) as client:
        keys = itertools.cycle([f"keys/{number}" for number in range(10_000)])
        puts = await _rate(lambda: client.put(next(keys), VALUE), seconds)
        return puts, await _rate(lambda: client.increment("counter"), seconds)


async def _rate(call: Callable[[], Awaitable[object]], seconds: float) -> float:
    start = perf_counter()

    async def repeat() -> int:
        calls = 0
        while perf_counter() - start < seconds:
            await call()
            calls += 1
        return calls

    return sum(await asyncio.gather(*(repeat() for _ in range(CALLERS)))) / (perf_counter() - start)


if __name__ == "__main__":
    main()
