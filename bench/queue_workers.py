"""Empties a queue with worker processes, for `bench.queues`."""

import asyncio
import multiprocessing
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from itertools import pairwise
from multiprocessing.queues import SimpleQueue
from multiprocessing.synchronize import Barrier
from time import perf_counter, process_time
from typing import Any, NamedTuple

import ostraka
from bench.clusters import Cluster
from bench.comparison import Sample
from ostraka import aio

POLICY: dict[str, Any] = {"backoff": (1, 300), "max_deliveries": 10}
VALUE = bytes(128)
START_SECONDS_MAX = 120

JOB_RATE = "jobs/s"
CPU = "CPU ms per job"
LONGEST_WAIT = "longest wait for a job, ms"

type Worker = Callable[[], AbstractContextManager[Callable[[], object]]]
"""Connects to a queue, and yields a function that calls `handle` for each job until the queue is empty."""

_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload([__name__])  # Importing the SDK in each worker would take longer than its jobs.

_handled_at = list[float]()
"""The time of each job of this process. `perf_counter` is the same clock in all processes."""


class _Outcome(NamedTuple):
    """What one worker process has done."""

    handled_at: list[float]
    longest_wait_s: float
    cpu_s: float


def handle(job: object) -> None:
    """Run an empty job. The workers of all systems call this function."""
    _handled_at.append(perf_counter())


def drain(worker: Worker, processes: int, jobs: int, servers_cpu_s: Callable[[], float] | None = None) -> Sample:
    """Empty a queue that has `jobs` jobs. With `servers_cpu_s`, the figures include the CPU time and the longest wait.

    The rate covers the time from the first job to the last, so that no system pays for starting or stopping a worker.
    """
    ready = _CONTEXT.Barrier(processes + 1)
    results = _CONTEXT.SimpleQueue()
    workers = [_CONTEXT.Process(target=_serve, args=(worker, ready, results), daemon=True) for _ in range(processes)]
    for process in workers:
        process.start()

    ready.wait(START_SECONDS_MAX)
    before_s = servers_cpu_s() if servers_cpu_s else 0.0
    outcomes: list[_Outcome] = [results.get() for _ in workers]
    after_s = servers_cpu_s() if servers_cpu_s else 0.0
    ready.wait(START_SECONDS_MAX)  # A process that exits would take CPU time from the others.
    for process in workers:
        process.join()

    times = [time for each in outcomes for time in each.handled_at]
    assert len(times) == jobs, f"the workers have run {len(times)} of {jobs} jobs"
    figures = {JOB_RATE: (jobs - 1) / (max(times) - min(times))}
    if servers_cpu_s:
        figures[CPU] = 1000 * (after_s - before_s + sum(each.cpu_s for each in outcomes)) / jobs
        figures[LONGEST_WAIT] = 1000 * max(each.longest_wait_s for each in outcomes)
    return figures


def _serve(worker: Worker, ready: Barrier, results: SimpleQueue[_Outcome]) -> None:
    with worker() as work:
        ready.wait(START_SECONDS_MAX)
        began = perf_counter()
        cpu_began = process_time()
        try:
            work()
        finally:
            waits = (later - earlier for earlier, later in pairwise([began, *_handled_at]))
            results.put(_Outcome(_handled_at, max(waits, default=perf_counter() - began), process_time() - cpu_began))
        ready.wait(START_SECONDS_MAX)


def measure_run(cluster: Cluster, processes: int, jobs: int, concurrency: int = 1) -> Sample:
    """Fill a queue of Ostraka, and empty it with processes that call `run`."""
    name = f"{processes} processes with concurrency {concurrency}"
    asyncio.run(_fill(cluster.endpoints, name, jobs))
    work = partial(_run, concurrency=concurrency)
    return drain(partial(_worker, cluster.endpoints, name, work), processes, jobs, cluster.cpu_s)


def measure_take(cluster: Cluster, processes: int, jobs: int) -> Sample:
    """Fill a queue of Ostraka, and empty it with processes that call `take` in a loop."""
    name = f"{processes} processes that call take"
    asyncio.run(_fill(cluster.endpoints, name, jobs))
    return drain(partial(_worker, cluster.endpoints, name, _take), processes, jobs)


async def _fill(endpoints: str, name: str, jobs: int) -> None:
    async with aio.Client(endpoints, timeout=60.0) as client:
        await client.queue(name).put_many([VALUE] * jobs)


@contextmanager
def _worker(endpoints: str, name: str, work: Callable[[ostraka.Queue], None]) -> Iterator[Callable[[], object]]:
    with ostraka.Client(endpoints) as client:
        client.get(name)  # Connect before the measurement starts.
        yield partial(work, client.queue(name, **POLICY))


def _run(queue: ostraka.Queue, concurrency: int) -> None:
    queue.run(handle, concurrency=concurrency, burst=True)


def _take(queue: ostraka.Queue) -> None:
    with suppress(ostraka.QueueEmpty):
        while True:
            with queue.take(timeout=0) as job:
                handle(job)
