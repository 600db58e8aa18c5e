"""The work queue for threads. It wraps the asyncio classes, which run on the client's loop thread.

Interrupts are handled as in `locks.py`: all state changes happen on the loop thread, and the handler of an
interrupted call asks that thread to release the job.
"""

from __future__ import annotations

from types import TracebackType
from typing import Any, Self

from ostraka._blocking.locks import _block_exit, _Resource, cancelling
from ostraka._blocking.wrapping import Wrapper, blocking_method, documented_like
from ostraka._codec import Duration, delay_of
from ostraka.errors import ClientClosed
from ostraka.recipes import queue
from ostraka.recipes.queue_moves import Ending

__all__ = ["Job", "Queue"]


@documented_like(queue.Job)
class Job(_Resource[queue.Job]):
    ack = blocking_method(queue.Job.ack)

    @documented_like(queue.Job.release)
    def release(self, *, delay: Duration | None = None, error: BaseException | str | None = None) -> None:
        ending = Ending.of(error, None if delay is None else delay_of(delay))
        try:
            self._portal.complete(self._inner._release(ending))
        except BaseException:
            self._portal.start(self._inner._release(ending))  # A second release has no effect.
            raise

    @property
    @documented_like(queue.Job.id)
    def id(self) -> int:
        return self._inner.id

    @property
    @documented_like(queue.Job.value)
    def value(self) -> bytes:
        return self._inner.value

    @property
    @documented_like(queue.Job.text)
    def text(self) -> str:
        return self._inner.text

    @documented_like(queue.Job.json)
    def json(self) -> Any:
        return self._inner.json()

    @property
    @documented_like(queue.Job.deliveries)
    def deliveries(self) -> int:
        return self._inner.deliveries

    @property
    @documented_like(queue.Job.attempts)
    def attempts(self) -> int:
        return self._inner.attempts

    @property
    @documented_like(queue.Job.lost)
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


@documented_like(queue.Queue)
class Queue(Wrapper[queue.Queue]):
    put = blocking_method(queue.Queue.put)
    size = blocking_method(queue.Queue.size)
    stats = blocking_method(queue.Queue.stats)
    jobs = blocking_method(queue.Queue.jobs)
    job = blocking_method(queue.Queue.job)
    retry = blocking_method(queue.Queue.retry)
    retry_failed = blocking_method(queue.Queue.retry_failed)
    delete = blocking_method(queue.Queue.delete)
    purge = blocking_method(queue.Queue.purge)
    cancel = cancelling(queue.Queue.cancel)
    stop = cancelling(queue.Queue.stop)

    def __repr__(self) -> str:
        return repr(self._inner)

    def __bytes__(self) -> bytes:
        return bytes(self._inner)

    @property
    @documented_like(queue.Queue.name)
    def name(self) -> str:
        return self._inner.name

    @documented_like(queue.Queue.take)
    def take(self, timeout: Duration | None = None) -> Job:
        taken: list[queue.Job] = []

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
