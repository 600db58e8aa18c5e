"""Measures how the cost of a job depends on the number of workers, for `bench.queues`."""

from __future__ import annotations

import asyncio
import multiprocessing
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.queues import SimpleQueue
from multiprocessing.synchronize import Barrier
from time import perf_counter, process_time
from typing import Any, NamedTuple

import ostraka
from bench.clusters import Cluster
from ostraka import aio

POLICY: dict[str, Any] = {"backoff": (1, 300), "max_deliveries": 10}
VALUE = bytes(128)
START_SECONDS_MAX = 120

Record = Callable[[str, str, float], None]
"""Takes the name of a load, the name of a figure, and its value in one round."""

_SPAWN = multiprocessing.get_context("spawn")


class _Outcome(NamedTuple):
    """What one worker process has done."""

    jobs: int
    longest_wait_s: float
    cpu_s: float


async def fill(endpoints: str, name: str, jobs: int) -> None:
    """Add jobs to a queue."""
    async with aio.Client(endpoints, timeout=60.0) as client:
        await client.queue(name).put_many([VALUE] * jobs)


def measure_processes(cluster: Cluster, processes: int, jobs: int, record: Record, *, with_run: bool) -> None:
    """Empty a queue with worker processes, which call either `run`, or `take` in a loop."""
    label = f"{processes} processes" + ("" if with_run else " that call take")
    asyncio.run(fill(cluster.endpoints, label, jobs))
    ready = _SPAWN.Barrier(processes + 1)
    results = _SPAWN.SimpleQueue()
    arguments = cluster.endpoints, label, with_run, ready, results
    workers = [_SPAWN.Process(target=_serve, args=arguments, daemon=True) for _ in range(processes)]
    for worker in workers:
        worker.start()

    ready.wait(START_SECONDS_MAX)
    began = perf_counter()
    cpu_s = -cluster.cpu_s()
    outcomes: list[_Outcome] = [results.get() for _ in workers]
    elapsed = perf_counter() - began
    cpu_s += cluster.cpu_s() + sum(each.cpu_s for each in outcomes)
    ready.wait(START_SECONDS_MAX)  # A process that exits would take CPU time from the others.
    for worker in workers:
        worker.join()

    assert sum(each.jobs for each in outcomes) == jobs, f"the workers of {jobs} jobs have reported {outcomes}"
    record(label, "jobs/s", jobs / elapsed)
    if with_run:
        record(label, "CPU ms per job", 1000 * cpu_s / jobs)
        record(label, "longest wait for a job, ms", 1000 * max(each.longest_wait_s for each in outcomes))


def _serve(endpoints: str, name: str, with_run: bool, ready: Barrier, results: SimpleQueue[_Outcome]) -> None:
    times = list[float]()

    def handle(job: ostraka.Job) -> None:
        times.append(perf_counter())

    with ostraka.Client(endpoints) as client:
        queue = client.queue(name, **POLICY)
        client.get(name)  # Connect before the measurement starts.
        ready.wait(START_SECONDS_MAX)
        began = perf_counter()
        cpu_began = process_time()
        try:
            if with_run:
                queue.run(handle, burst=True)
            with suppress(ostraka.QueueEmpty):
                while not with_run:
                    with queue.take(timeout=0) as job:
                        handle(job)
        finally:
            longest = max(map(float.__sub__, times, [began, *times]), default=perf_counter() - began)
            results.put(_Outcome(len(times), longest, process_time() - cpu_began))
        ready.wait(START_SECONDS_MAX)
