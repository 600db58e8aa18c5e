"""Runs blocking work outside the event loop, on one thread for each kind of work."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from queue import SimpleQueue
from typing import Any, NamedTuple, Protocol, TypeVar

T = TypeVar("T")


class Runner(Protocol):
    """Runs blocking functions outside the event loop, one at a time and in order."""

    def run(self, work: Callable[[], T]) -> Awaitable[T]:
        """Schedule `work`. The returned awaitable yields its result or raises its exception."""

    def close(self) -> None:
        """Wait for the scheduled work to finish, and stop the thread."""


class _Job(NamedTuple):
    work: Callable[[], Any]
    loop: asyncio.AbstractEventLoop
    done: asyncio.Future[Any]


class ThreadRunner:
    """A `Runner` with a dedicated thread.

    Every write waits for a round trip to such a thread, which would take twice as long with concurrent.futures.
    """

    def __init__(self, name: str) -> None:
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run_jobs, name=name, daemon=True)
        self._thread.start()

    def run(self, work: Callable[[], T]) -> Awaitable[T]:
        loop = asyncio.get_running_loop()
        done: asyncio.Future[T] = loop.create_future()
        self._jobs.put(_Job(work, loop, done))
        return done

    def close(self) -> None:
        self._jobs.put(None)
        self._thread.join()

    def _run_jobs(self) -> None:
        while (job := self._jobs.get()) is not None:
            try:
                result, error = job.work(), None
            except BaseException as raised:
                result, error = None, raised
            if not job.loop.is_closed():
                job.loop.call_soon_threadsafe(_settle, job.done, result, error)
            del job, result, error


def _settle(done: asyncio.Future[Any], result: object, error: BaseException | None) -> None:
    if done.done():
        return  # The caller was cancelled.
    if error is None:
        done.set_result(result)
    else:
        done.set_exception(error)
