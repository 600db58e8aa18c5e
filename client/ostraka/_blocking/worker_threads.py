"""Runs the handlers of a blocking `Queue.run` on threads. The worker itself runs on the client's loop thread.

The thread that has called `run` starts the others. They are therefore greenlets under gevent, and a failure to start
one reaches the application. All state changes happen on the loop thread. The threads are daemons, so that a handler
that never returns cannot keep the process from exiting.
"""

import asyncio
import contextvars
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from ostraka._aio.queue import Job
from ostraka._aio.queue.worker import Worker, check_has_run
from ostraka._blocking.loop.portal import Portal
from ostraka._util import thread_signals
from ostraka._util.background import start_task
from ostraka.errors import ClientClosed


class _Work(NamedTuple):
    """One call of a handler."""

    handler: Callable[[Job], object]
    job: Job
    ended: asyncio.Future[BaseException | None]


class HandlerThreads:
    """A pool that gets another thread whenever a job finds none idle. That also replaces a thread that is stuck."""

    def __init__(self, portal: Portal) -> None:
        self._portal = portal
        self._context = contextvars.copy_context()
        self._idle: list[asyncio.Future[_Work | None]] = []
        """The future on which each idle thread waits for its next call. The result None ends the thread."""
        self._unassigned: deque[_Work] = deque()
        """The calls that wait for a new thread."""
        self._changed = asyncio.Event()
        """Wakes `_supervise` when a call needs a new thread, or when the worker has ended."""
        self._worker_task: asyncio.Task[None] | None = None

    def start(self, handler: Callable[[Job], object], job: Job) -> asyncio.Future[BaseException | None]:
        """Pass a job to a thread, and return a future for the handler's exception. This runs on the loop thread."""
        work = _Work(handler, job, asyncio.get_running_loop().create_future())
        if self._idle:
            self._idle.pop().set_result(work)
        else:
            self._unassigned.append(work)
            self._changed.set()
        return work.ended

    def run(self, worker: Worker) -> None:
        """Run a worker until it ends. If the calling thread is interrupted, the running jobs are released first."""
        try:
            while works := self._portal.run(self._supervise(worker)):
                for work in works:
                    serve = thread_signals.blocking(self._serve)
                    threading.Thread(target=serve, args=([work],), name="ostraka-worker", daemon=True).start()
        except BaseException:
            with suppress(ClientClosed):
                self._portal.complete(self._abort())
            raise

    async def _supervise(self, worker: Worker) -> list[_Work]:
        """Start the worker if necessary. Return the calls that need new threads, or none when the worker has ended."""
        if self._worker_task is None:
            self._worker_task = start_task(worker.run())
            self._worker_task.add_done_callback(self._on_worker_end)

        while not self._worker_task.done():
            if self._unassigned:
                works = list(self._unassigned)
                self._unassigned.clear()
                return works
            self._changed.clear()
            await self._changed.wait()
        self._worker_task.result()
        return []

    async def _abort(self) -> None:
        if self._worker_task is not None:
            self._worker_task.cancel()
            await asyncio.wait((self._worker_task,))

    def _on_worker_end(self, running: asyncio.Task[None]) -> None:
        if not running.cancelled():
            running.exception()  # Mark it as retrieved, even if the caller was interrupted.
        self._changed.set()
        while self._idle:
            self._idle.pop().set_result(None)

    def _serve(self, first: list[_Work]) -> None:
        """Run handlers until the worker ends.

        A thread references its arguments until it ends. The first call is therefore passed in a list that is emptied
        here, so that its job can be freed.
        """
        work: _Work | None = first.pop()
        with suppress(ClientClosed, asyncio.CancelledError):
            while work is not None:
                work = self._portal.run(self._report_and_wait(work, self._run_handler(work)))

    def _run_handler(self, work: _Work) -> BaseException | None:
        """Run a handler, unless the worker has already taken its job back. Return its exception, if it raises one."""
        try:
            if not work.job._revocation:
                check_has_run(thread_signals.call_unblocked(self._context.copy().run, work.handler, work.job))
        except BaseException as error:  # Even SystemExit ends only the job, and not the thread.
            return error
        return None

    async def _report_and_wait(self, previous: _Work, error: BaseException | None) -> _Work | None:
        """Report the outcome of a handler, and wait for the next job. Return None if the worker has ended."""
        previous.ended.set_result(error)
        if self._worker_task is None or self._worker_task.done():
            return None

        assigned: asyncio.Future[_Work | None] = asyncio.get_running_loop().create_future()
        self._idle.append(assigned)
        try:
            return await assigned
        except asyncio.CancelledError:
            with suppress(ValueError):
                self._idle.remove(assigned)
            raise
