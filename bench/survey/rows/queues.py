"""Work queues. etcd has none, so the baselines are plain operations on as many keys."""

import asyncio
import time
from collections.abc import Callable
from functools import partial

from bench.survey.catalog import CONSTANT, LINEAR, row
from bench.survey.side import TIMEOUT_S, VALUE, Side, in_tasks
from ostraka import Queue

THREADS = 32
NO_GROUPS = "no groups"
NO_KEYS = "no keys"


def cycle(queue: Queue, count: int) -> None:
    """Put, take and acknowledge jobs one after another."""
    for _ in range(count):
        queue.put(VALUE)
        with queue.take(timeout=TIMEOUT_S):
            pass


def group_name(side: Side, number: int) -> bytes | None:
    """Return the name of a group. The jobs of a baseline have none."""
    return None if side.is_baseline else b"group%d" % number


def fill_groups(side: Side, groups: int) -> Queue:
    """Create the queue of this run, with 10 jobs in each group."""
    queue = side.client.queue(side.name)
    for number in range(groups):
        queue.put_many([VALUE] * 10, group=group_name(side, number))
    return queue


def start_job(side: Side) -> Queue:
    """Create the queue of this run, in which a job with the deduplication key "key" runs until the run ends."""
    queue = side.client.queue(side.name)
    queue.put(VALUE, key="key")
    side.cleanup.enter_context(queue.take(timeout=TIMEOUT_S))
    return queue


def _compare(
    side: Side, count: int, on_queue: Callable[[Queue], object], on_keys: Callable[[], object], repetitions: int = 1
) -> None:
    """Time an operation on a queue with `count` jobs, or its baseline on as many keys."""
    if side.is_baseline:
        side.fill(side.items(count))
    operation = on_keys if side.is_baseline else partial(on_queue, side.queue(count))
    with side.writing():
        for _ in range(repetitions):
            operation()


@row(30, LINEAR, "plain puts")
def put(side: Side, count: int) -> None:
    keys = iter(side.keys(count))
    _compare(side, 1, lambda queue: queue.put(VALUE), lambda: side.put(next(keys)), count)


@row(1000, LINEAR, "a plain put_many")
def put_many(side: Side, count: int) -> None:
    _compare(side, 1, lambda queue: queue.put_many([VALUE] * count), lambda: side.fill(side.items(count)))


@row(30, LINEAR, "plain deletes")
def run(side: Side, count: int) -> None:
    def delete_each() -> None:
        for key in side.keys(count):
            side.client.delete(key)

    _compare(side, count, lambda queue: queue.run(lambda job: None, burst=True), delete_each)


@row(200, LINEAR)
def run_with_32_threads(side: Side, count: int) -> None:
    queue = side.queue(count)
    with side.writing():
        queue.run(lambda job: None, concurrency=THREADS, burst=True)


@row(100, CONSTANT)
async def cycle_next_to_running_jobs(side: Side, count: int) -> None:
    queue = side.aio.queue(side.name, ttl=600)
    await queue.put_many([VALUE] * count)
    running = await asyncio.gather(*(queue.take(timeout=TIMEOUT_S) for _ in range(count)))
    with side.writing():
        await asyncio.to_thread(cycle, side.client.queue(side.name), 30)
    await asyncio.gather(*(job.ack() for job in running))


@row(2000, CONSTANT)
def cycle_after_deleted_jobs(side: Side, count: int) -> None:
    queue = side.queue(count)
    queue.purge("ready")
    with side.writing():
        cycle(queue, 30)


@row(2000, LINEAR, "a plain count")
def stats(side: Side, count: int) -> None:
    _compare(side, count, Queue.stats, lambda: side.client.count(prefix=side.prefix), 10)


@row(2000, LINEAR, "a plain count")
def size(side: Side, count: int) -> None:
    _compare(side, count, Queue.size, lambda: side.client.count(prefix=side.prefix), 10)


@row(1000, LINEAR, "a plain range")
def jobs(side: Side, count: int) -> None:
    _compare(side, count, lambda queue: list(queue.jobs()), lambda: list(side.client.range(prefix=side.prefix)))


@row(1000, LINEAR, "a prefix delete")
def purge(side: Side, count: int) -> None:
    _compare(side, count, lambda queue: queue.purge("ready"), lambda: side.client.delete(prefix=side.prefix))


@row(1000, CONSTANT)
def cancel_a_delayed_job(side: Side, others: int) -> None:
    queue = side.queue(others, delay=3600)
    cancelled = [queue.put(VALUE, delay=7200) for _ in range(10)]
    with side.writing():
        for job in cancelled:
            queue.delete(job)


@row(200, LINEAR, "ready jobs")
def run_delayed_jobs(side: Side, count: int) -> None:
    queue = side.queue(count, delay=None if side.is_baseline else 0.3)
    time.sleep(0.4)
    with side.writing():
        queue.run(lambda job: None, concurrency=THREADS, burst=True)


@row(100, LINEAR, "a plain put_many")
def retry_failed(side: Side, count: int) -> None:
    if side.is_baseline:
        put_many(side, count)
        return
    queue = side.queue(count)
    queue.run(lambda job: job.fail("failed"), concurrency=THREADS, burst=True)
    with side.writing():
        queue.retry_failed()


@row(10, LINEAR)
async def idle_workers_for_3_s(side: Side, count: int) -> None:
    """Each worker waits for another queue."""
    queues = [side.aio.queue(f"{side.name}-{number}") for number in range(count)]
    waits = [asyncio.ensure_future(queue.take(timeout=TIMEOUT_S)) for queue in queues]
    await asyncio.sleep(0.5)
    with side.reading():
        await asyncio.sleep(3)
    for wait in waits:
        wait.cancel()
    await asyncio.gather(*waits, return_exceptions=True)


@row(100, LINEAR, NO_GROUPS)
async def put_into_groups_with_100_tasks(side: Side, count: int) -> None:
    queue = side.aio.queue(side.name)
    with side.writing():
        await in_tasks(100, count, lambda number: queue.put(VALUE, group=group_name(side, number % 10)))


@row(10, LINEAR, NO_GROUPS)
def run_groups_with_32_threads(side: Side, groups: int) -> None:
    queue = fill_groups(side, groups)
    with side.writing():
        queue.run(lambda job: None, concurrency=THREADS, burst=True)


@row(500, CONSTANT)
def take_from_a_long_group(side: Side, count: int) -> None:
    queue = side.client.queue(side.name)
    queue.put_many([VALUE] * (count + 30), group="group")
    with side.writing():
        for _ in range(30):
            queue.take(timeout=TIMEOUT_S).ack()


@row(10, LINEAR, NO_KEYS)
def successors(side: Side, count: int) -> None:
    """Each job is added while the previous one with its deduplication key is running."""
    queue = side.client.queue(side.name)
    put = partial(queue.put, VALUE, key=None if side.is_baseline else "key")
    put()
    with side.writing():
        for _ in range(count):
            with queue.take(timeout=TIMEOUT_S):
                put()


@row(30, LINEAR, NO_KEYS)
async def successors_with_10_tasks(side: Side, count: int) -> None:
    queue = side.aio.queue(side.name)

    async def put(name: bytes) -> None:
        await queue.put(name, key=None if side.is_baseline else name)

    async def repeat(_: int) -> None:
        async with queue.take(timeout=TIMEOUT_S) as job:
            await put(job.value)

    await in_tasks(10, 10, lambda number: put(b"key%d" % number))
    with side.writing():
        await in_tasks(10, count, repeat)


@row(3, LINEAR, "no schedules")
async def periodic_jobs_for_3_s(side: Side, count: int) -> None:
    """Each schedule adds a job per second. A baseline puts as many jobs itself."""
    queue = side.aio.queue(side.name)
    values = [b"%d" % number for number in range(count)]

    async def handle(job: object) -> None:
        pass

    with side.writing():
        every = {} if side.is_baseline else dict.fromkeys(values, 1)
        worker = asyncio.create_task(queue.run(handle, every=every, stop_on_sigterm=False))
        for _ in range(3):
            await asyncio.gather(asyncio.sleep(1), *(queue.put(value) for value in values if side.is_baseline))
        queue.stop()
        await worker
