"""The work queue for threads. It wraps the asyncio classes, which run on the client's loop thread.

Interrupts are handled as in `locks.py`: all state changes happen on the loop thread, and the handler of an
interrupted call asks that thread to release the job.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, Self

from ostraka._blocking.locks import _block_exit, _Resource, cancelling
from ostraka._blocking.worker_threads import HandlerThreads
from ostraka._blocking.wrapping import Wrapper, blocking_method, documented_like
from ostraka._codec import Bytes, Duration, Fence, delay_of
from ostraka.errors import ClientClosed
from ostraka.recipes import queue as aio
from ostraka.recipes import queue_puts
from ostraka.recipes.queue_moves import Ending
from ostraka.recipes.worker import SHUTDOWN_TIMEOUT_S, Handler, Settings, Worker, routes_of

__all__ = ["Job", "Queue"]


@documented_like(aio.Job)
class Job(_Resource[aio.Job]):
    ack = blocking_method(aio.Job.ack)

    @documented_like(aio.Job.release)
    def release(self, *, delay: Duration | None = None, error: BaseException | str | None = None) -> None:
        self._end(Ending.of(error, None if delay is None else delay_of(delay)))

    @documented_like(aio.Job.fail)
    def fail(self, error: BaseException | str) -> None:
        self._end(Ending.fatal(error))

    @documented_like(aio.Job.postpone)
    def postpone(self, delay: Duration) -> None:
        self._end(Ending.postponed(delay))

    def _end(self, ending: Ending) -> None:
        try:
            self._portal.complete(self._inner._end(ending))
        except BaseException:
            self._portal.start(self._inner._end(ending))  # A second release has no effect.
            raise

    @property
    @documented_like(aio.Job.id)
    def id(self) -> int:
        return self._inner.id

    @property
    @documented_like(aio.Job.queue)
    def queue(self) -> str:
        return self._inner.queue

    @property
    @documented_like(aio.Job.value)
    def value(self) -> bytes:
        return self._inner.value

    @property
    @documented_like(aio.Job.text)
    def text(self) -> str:
        return self._inner.text

    @documented_like(aio.Job.json)
    def json(self) -> Any:
        return self._inner.json()

    @property
    @documented_like(aio.Job.deliveries)
    def deliveries(self) -> int:
        return self._inner.deliveries

    @property
    @documented_like(aio.Job.attempts)
    def attempts(self) -> int:
        return self._inner.attempts

    @property
    @documented_like(aio.Job.lost)
    def lost(self) -> bool:
        return self._inner.lost

    def __enter__(self) -> Self:
        try:
            self._inner._claim.held.in_use = self._block_is_open()
            return self
        except BaseException:
            self._portal.start(self._inner._release())
            raise

    @_block_exit
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if not self._inner._claim.is_finished:
                self._portal.run(self._inner._leave(error))
        except BaseException as failure:
            self._portal.start(self._inner._release(Ending.of(failure if error is None else error)))
            if error is None or not isinstance(failure, ClientClosed):  # Closing the client has released the job.
                raise


@documented_like(aio.Queue)
class Queue(Wrapper[aio.Queue]):
    put = blocking_method(aio.Queue.put)
    get_or_put = blocking_method(aio.Queue.get_or_put)
    size = blocking_method(aio.Queue.size)
    stats = blocking_method(aio.Queue.stats)
    jobs = blocking_method(aio.Queue.jobs)
    job = blocking_method(aio.Queue.job)
    retry = blocking_method(aio.Queue.retry)
    retry_failed = blocking_method(aio.Queue.retry_failed)
    delete = blocking_method(aio.Queue.delete)
    purge = blocking_method(aio.Queue.purge)
    cancel = cancelling(aio.Queue.cancel)

    def __repr__(self) -> str:
        return repr(self._inner)

    def __bytes__(self) -> bytes:
        return bytes(self._inner)

    @property
    @documented_like(aio.Queue.name)
    def name(self) -> str:
        return self._inner.name

    @documented_like(aio.Queue.put_many)
    def put_many(
        self,
        values: Iterable[Bytes],
        *,
        delay: Duration | None = None,
        at: datetime | None = None,
        keys: Iterable[Bytes] | None = None,
        fence: Fence | Iterable[Fence] | None = None,
        timeout: Duration | None = None,
    ) -> list[int]:
        jobs = queue_puts.jobs_of(bytes(self), values, keys, delay, at)  # The iterables may block or call the client.
        return self._portal.complete(queue_puts.put_many(self._inner._client, jobs, fence, timeout))

    @documented_like(aio.Queue.stop)
    def stop(self) -> None:
        self._inner.stop()  # Any thread can call it, and it also applies to the calls that have not begun yet.

    @documented_like(aio.Queue.run)
    def run(
        self,
        handler: Callable[[Job], object],
        *,
        concurrency: int = 1,
        time_limit: Duration | None = None,
        shutdown_timeout: Duration | None = SHUTDOWN_TIMEOUT_S,
        burst: bool = False,
        lower_priority: Iterable[Queue] | Mapping[Queue, Callable[[Job], object]] = (),
        rotate: bool = False,
        stop_on_sigterm: bool = True,
    ) -> None:
        settings = Settings.checked(concurrency, time_limit, shutdown_timeout, burst, rotate, stop_on_sigterm)
        routes = routes_of(self, handler, lower_priority, is_blocking=True)
        threads = HandlerThreads(self._portal)
        starts = [(each._inner, partial(threads.start, partial(self._handle, function))) for each, function in routes]
        worker = Worker(starts, settings)
        with worker.stoppable():
            threads.run(worker)

    def _handle(self, handler: Handler, job: aio.Job) -> object:
        return handler(Job(self._portal, job))

    @documented_like(aio.Queue.take)
    def take(self, timeout: Duration | None = None) -> Job:
        taken: list[aio.Job] = []

        async def take() -> None:
            taken.append(await self._inner.take(timeout))

        async def undo() -> None:
            if taken:
                await taken.pop()._release()

        try:
            self._portal.run(take())
            return Job(self._portal, taken[0])
        except BaseException:
            self._portal.start(undo())
            raise
