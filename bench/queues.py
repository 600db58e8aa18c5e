"""Compares the work queue's rate with rq on Redis and with a SKIP LOCKED loop on PostgreSQL, which are not replicated.

It also measures how the queue's costs depend on the workers and on a backlog, and increments of one key.

The workers do nothing but take and acknowledge jobs that were put in advance. Ostraka's queue has a backoff and a limit
on deliveries. Fast loads get a multiple of --jobs, so that each run takes a few seconds. The last line of the output
has the value of each figure in each round.

It needs PostgreSQL, and the Python packages that `make tools` installs.
"""

import argparse
import asyncio
import statistics
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from time import perf_counter

import ostraka
from bench import clusters, comparison, queue_peers, queue_workers, servers
from bench.comparison import OSTRAKA, RATE, Rounds, Sample
from bench.options import count
from bench.queue_peers import RQ
from bench.queue_workers import JOB_RATE, POLICY, VALUE
from bench.servers import POSTGRESQL, REDIS
from ostraka import aio
from ostraka.txn import Enqueue

WORKERS = 8
MANY_WORKERS = 24
CALLERS = 100
TAKES = 100
ENQUEUED_TOGETHER = 100
CONCURRENT_WORKERS = 2
CONCURRENCY = 32

COMPARISON = "comparison"
"""The load that has the peers as its sides."""
CONCURRENT = "Ostraka with concurrency"

type Record = Callable[[str, Sample], None]
"""Takes the name of a load, and its figures in one round."""


def main() -> None:
    parser = comparison.parser("queues", __doc__, rounds=3, seconds=2.0)
    parser.add_argument("--jobs", type=count, default=1000, help="jobs for 8 processes; default: %(default)s")
    parser.add_argument("--backlog", type=int, default=100_000, help="jobs that wait; default: %(default)s")
    options = parser.parse_args()
    try:
        _measure(options)
    except clusters.NotStarted as error:
        sys.exit(str(error))


def _measure(options: argparse.Namespace) -> None:
    loads: dict[str, Rounds] = {}
    versions = queue_peers.versions()

    def record(label: str, sample: Sample) -> None:
        for figure, value in sample.items():
            print(f"{label}: {value:.2f} {figure}", file=sys.stderr)
        comparison.record(loads.setdefault(label, {}), OSTRAKA, sample)

    with (
        servers.postgresql() as postgresql,
        servers.redis() as redis,
        clusters.temporary(clusters.flushing_often(clusters.ostraka())) as cluster,
    ):
        jobs = options.jobs
        sides: dict[str, Callable[[], Sample]] = {
            OSTRAKA: partial(queue_workers.measure_run, cluster, WORKERS, jobs),
            CONCURRENT: partial(queue_workers.measure_run, cluster, CONCURRENT_WORKERS, 3 * jobs, CONCURRENCY),
            RQ: partial(queue_peers.measure_rq, redis.url, WORKERS, jobs),
            POSTGRESQL: partial(queue_peers.measure_postgresql, postgresql.url, WORKERS, 6 * jobs),
        }
        loads[COMPARISON] = comparison.alternate("Workers", sides, lambda measure: measure(), options.rounds)

        for _ in range(options.rounds):
            _measure_rates(cluster.endpoints, jobs, record)
            record(f"{WORKERS} processes that call take", queue_workers.measure_take(cluster, WORKERS, jobs // 2))
            record(f"{MANY_WORKERS} processes", queue_workers.measure_run(cluster, MANY_WORKERS, jobs))
            asyncio.run(_measure_increments(cluster.endpoints, options.seconds, record))
        asyncio.run(_measure_takes(cluster.endpoints, options.backlog, options.rounds, record))
    comparison.publish(options, loads, {**versions, REDIS: redis.version, POSTGRESQL: postgresql.version})


def _measure_rates(endpoints: str, jobs: int, record: Record) -> None:
    async def fill(name: str, total: int) -> None:
        async with aio.Client(endpoints, timeout=60.0) as client:
            await _add(client, name, total)

    for label, drain, total in (
        (f"{CALLERS} tasks", partial(_with_tasks, CALLERS), 3 * jobs),
        (f"{WORKERS} tasks", partial(_with_tasks, WORKERS), jobs // 2),
        (f"{WORKERS} threads", _with_threads, jobs // 2),
    ):
        asyncio.run(fill(label, total))
        done, elapsed = drain(endpoints, label)
        assert done == total, f"{done} of {total} jobs were acknowledged"
        record(label, {JOB_RATE: total / elapsed})


async def _add(client: aio.Client, name: str, jobs: int, delay: float | None = None) -> None:
    """Add jobs to a queue, many in each transaction."""
    job = Enqueue(name, VALUE, delay=delay)
    starts = iter(range(0, jobs, ENQUEUED_TOGETHER))

    async def produce() -> None:
        for start in starts:
            await client.txn(then=[job] * min(ENQUEUED_TOGETHER, jobs - start))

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
                record(label, {"p50 ms": statistics.median(latencies[name])})


async def _measure_increments(endpoints: str, seconds: float, record: Record) -> None:
    async with aio.Client(endpoints) as client:
        sample = await comparison.closed_loop(lambda _: client.increment("counter"), CALLERS, seconds)
        record("increments of one key", {"calls/s": sample[RATE]})


if __name__ == "__main__":
    main()
