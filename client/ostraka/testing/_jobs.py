"""Runs the jobs of a queue as a part of a test.

This is a loop over `take`, and not a mode of the worker, whose purpose is to contain errors and to use other threads.
No job runs twice in one call, so the result depends neither on the backoff nor on the speed of the machine.
"""

import inspect
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack, ExitStack
from typing import Any, overload

from ostraka import aio
from ostraka._aio.queue.worker import Handler, check_has_run, routes_of
from ostraka._aio.typed.inspection import codec_of
from ostraka._blocking.generated.typed_queue import TypedJob, TypedQueue
from ostraka._blocking.queue import Job, Queue
from ostraka.errors import QueueEmpty, WaitCancelled

__all__ = ["run_jobs"]


@overload
def run_jobs(queue: Queue, handler: Callable[[Job], object]) -> int: ...


@overload
def run_jobs[Value](queue: TypedQueue[Value], handler: Callable[[TypedJob[Value]], object]) -> int: ...


@overload
def run_jobs(queue: aio.Queue, handler: Callable[[aio.Job], object]) -> Coroutine[Any, Any, int]: ...


@overload
def run_jobs[Value](
    queue: aio.TypedQueue[Value], handler: Callable[[aio.TypedJob[Value]], object]
) -> Coroutine[Any, Any, int]: ...


def run_jobs(queue: Any, handler: Handler) -> int | Coroutine[Any, Any, int]:
    """Call a handler for each ready job, on the calling thread or task, and raise its errors.

    Jobs are acknowledged and released as in `Queue.run`. Jobs that the handler adds to the queue run too, but no job
    runs twice in one call. With a queue of the asyncio client, await the result.

    Args:
        queue: A plain or typed queue.
        handler: The function that the application passes to `Queue.run`.

    Returns:
        The number of jobs that have run.

    Raises:
        Exception: The first exception of the handler. Its job was released, and the later jobs have not run.
        InvalidValue: A job does not match the type of the queue. It was released.
        WaitCancelled: `stop` had been called on the queue object.

    Example:
        emails.put("ada@example.com")
        assert run_jobs(emails, send_email) == 1
    """
    raw = queue.raw if isinstance(queue, TypedQueue | aio.TypedQueue) else queue
    if not isinstance(raw, Queue | aio.Queue):
        raise TypeError(f"queue must be an object that client.queue() has returned; got {queue!r:.100}")
    routes_of(queue, handler, (), is_blocking=isinstance(raw, Queue))  # This validates the handler.

    def handle(job: Job | aio.Job) -> object:
        if queue is raw:
            return handler(job)
        value = codec_of(queue).decode(job.value, bytes(raw), job.id)
        return handler(TypedJob(job, value) if isinstance(job, Job) else aio.TypedJob(job, value))

    return _run_jobs(raw, handle) if isinstance(raw, Queue) else _run_jobs_async(raw, handle)


def _run_jobs(queue: Queue, handler: Handler) -> int:
    seen = set[int]()
    with ExitStack() as held:
        while True:
            try:
                job = queue.take(0)
            except QueueEmpty:
                break
            except WaitCancelled:
                if not seen:  # Otherwise a handler may have stopped the queue, which ends the run normally.
                    raise
                break

            if job.id in seen:  # It stays claimed until the end, because it would hide the jobs behind it.
                held.callback(job.postpone, 0)
                continue

            seen.add(job.id)
            with job:
                check_has_run(handler(job))
    return len(seen)


async def _run_jobs_async(queue: aio.Queue, handler: Handler) -> int:
    """Do what `_run_jobs` does, for a queue of the asyncio client."""
    seen = set[int]()
    async with AsyncExitStack() as held:
        while True:
            try:
                job = await queue.take(0)
            except QueueEmpty:
                break
            except WaitCancelled:
                if not seen:
                    raise
                break

            if job.id in seen:
                held.push_async_callback(job.postpone, 0)
                continue

            seen.add(job.id)
            async with job:
                result = handler(job)
                while inspect.isawaitable(result):
                    result = await result
                check_has_run(result)
    return len(seen)
