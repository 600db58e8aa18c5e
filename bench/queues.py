"""Measures the work queue's rate, how its costs depend on the workers and on a backlog, and increments of one key.

The workers do nothing but take and acknowledge jobs that were put in advance, in a queue with a backoff and a limit on
deliveries. The last line of the output has the value of each figure in each round.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from time import perf_counter

import ostraka
from bench import clusters, comparison, queue_workers
from bench.comparison import OSTRAKA, RATE, Rounds
from bench.queue_workers import POLICY, VALUE, Record
from ostraka import aio
from ostraka.txn import Enqueue

WORKERS = 8
MANY_WORKERS = 24
CALLERS = 100
TAKES = 100
ENQUEUED_TOGETHER = 100


def main() -> None:
    parser = comparison.parser("queues", __doc__, rounds=3, seconds=4.0)
    parser.add_argument("--jobs", type=int, default=6000, help="jobs for 100 tasks; default: %(default)s")
    parser.add_argument("--backlog", type=int, default=100_000, help="jobs that wait; default: %(default)s")
    options = parser.parse_args()
    loads: dict[str, Rounds] = {}

    def record(label: str, figure: str, value: float) -> None:
        print(f"{label}: {value:.2f} {figure}", file=sys.stderr)
        comparison.record(loads.setdefault(label, {}), OSTRAKA, {figure: value})

    with clusters.temporary() as cluster:
        for _ in range(options.rounds):
            _measure_rates(cluster.endpoints, options.jobs, record)
            _measure_workers(cluster, options.jobs, record)
            asyncio.run(_measure_increments(cluster.endpoints, options.seconds, record))
        asyncio.run(_measure_takes(cluster.endpoints, options.backlog, options.rounds, record))
    comparison.publish(options, loads)


def _measure_rates(endpoints: str, jobs: int, record: Record) -> None:
    async def fill(name: str, count: int) -> None:
        async with aio.Client(endpoints, timeout=60.0) as client:
            await _add(client, name, count)

    for label, drain, count in (
        (f"{CALLERS} tasks", partial(_with_tasks, CALLERS), jobs),
        (f"{WORKERS} tasks", partial(_with_tasks, WORKERS), jobs // 4),
        (f"{WORKERS} threads", _with_threads, jobs // 4),
    ):
        asyncio.run(fill(label, count))
        done, elapsed = drain(endpoints, label)
        assert done == count, f"{done} of {count} jobs were acknowledged"
        record(label, "jobs/s", count / elapsed)


def _measure_workers(cluster: clusters.Cluster, jobs: int, record: Record) -> None:
    queue_workers.measure_processes(cluster, WORKERS, jobs // 2, record, with_run=False)
    for processes in (WORKERS, MANY_WORKERS):
        queue_workers.measure_processes(cluster, processes, jobs, record, with_run=True)


async def _add(client: aio.Client, name: str, count: int, delay: float | None = None) -> None:
    """Add jobs to a queue, many in each transaction."""
    job = Enqueue(name, VALUE, delay=delay)
    starts = iter(range(0, count, ENQUEUED_TOGETHER))

    async def produce() -> None:
        for start in starts:
            await client.txn(then=[job] * min(ENQUEUED_TOGETHER, count - start))

    await asyncio.gather(*(produce() for _ in range(WORKERS)))


def _with_tasks(tasks: int, endpoints: str, name: str) -> tuple[int, float]:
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
            queue = client.queue(name, **POLICY)
            start = perf_counter()
            return sum(await asyncio.gather(*(work(queue) for _ in range(tasks)))), perf_counter() - start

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
        return sum(pool.map(_work, [client.queue(name, **POLICY)] * WORKERS)), perf_counter() - start


async def _measure_takes(endpoints: str, backlog: int, rounds: int, record: Record) -> None:
    """Measure the median latency of a `take` without and with a backlog. The takes alternate between the queues."""
    labels = {"none": "take without a backlog", "ready": "take with ready jobs", "delayed": "take with delayed jobs"}
    async with aio.Client(endpoints, timeout=60.0) as client:
        await _add(client, "ready", backlog)
        await _add(client, "delayed", backlog, delay=86_400)
        for name in labels:
            await _add(client, name, rounds * TAKES)
        queues = [client.queue(name, **POLICY) for name in labels]
        for _ in range(rounds):
            latencies: dict[str, list[float]] = {name: [] for name in labels}
            for queue in queues * TAKES:
                start = perf_counter()
                async with queue.take(timeout=0):
                    latencies[queue.name].append(1000 * (perf_counter() - start))
            for name, label in labels.items():
                record(label, "p50 ms", statistics.median(latencies[name]))


async def _measure_increments(endpoints: str, seconds: float, record: Record) -> None:
    async with aio.Client(endpoints) as client:
        sample = await comparison.closed_loop(lambda _: client.increment("counter"), CALLERS, seconds)
        record("increments of one key", "calls/s", sample[RATE])


if __name__ == "__main__":
    main()
