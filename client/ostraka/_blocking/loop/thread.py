"""The threads that run the background event loops.

A thread runs from the first call of its first client until its last client has closed.
"""

import asyncio
import selectors
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol

from ostraka._blocking import logs
from ostraka._blocking.call import BlockingCall
from ostraka._blocking.loop.fork_pause import pause_during_forks
from ostraka._blocking.loop.stall_budget import LoopUser, StallBudget
from ostraka._blocking.waiting import thread_id
from ostraka._util import process
from ostraka._util.clock import BootClock, BootClockLoop

THREAD_NAME: Final = "ostraka-client"
DRAIN_S_MAX: Final = 1.0
"""The maximum time for which the background event loop waits for its remaining tasks when it shuts down."""

_ENDED_THREAD_ID: Final = 0
"""Replaces the id of a loop thread that has ended, because a new thread can get the same id."""


class Link(LoopUser, Protocol):
    """The connection from a synchronous client to its loop thread."""

    def close_at_exit(self) -> None: ...


@dataclass(frozen=True, eq=False)
class Registration:
    """Keeps a loop thread running for one client."""

    thread: LoopThread
    link: Link


class LoopThread:
    """A thread that runs an event loop until the last synchronous client has closed.

    It ends in two steps, because no lock keeps a client from registering while the last one leaves. First it *retires*,
    so that new clients start another thread. It stops once any client that has registered meanwhile has left too.
    """

    _id: int | None = None
    """The id of the thread that runs the loop. It is None before the start, and `_ENDED_THREAD_ID` after the end.

    The default is a class attribute, so that `_main` can set the instance's attribute with an atomic `setdefault`.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.registrations: set[Registration] = set()
        self.is_retired = False
        """Whether the thread accepts no further clients."""
        selector = process.original(selectors, "DefaultSelector")()
        # asyncio logs a debug message here. It is dropped, because a logging handler that uses a client would
        # create another loop, recursively.
        with logs.diverted(lambda _: None):
            self._loop = BootClockLoop(selector)  # Other kinds of loop cannot lend their sockets.
        self._clock = BootClock()
        self._stop = asyncio.Event()
        self._joins: list[Callable[[], object]] = []
        """For each thread that `start` has started, the function that waits for its end."""
        # The budget does not reference this object, so a thread that has ended is freed without a garbage collection.
        self.stall_budget = StallBudget(self._loop, partial(_links_of, self.registrations))

    def start(self) -> None:
        """Start the thread, unless it is running. Raises RuntimeError.

        A finalizer or signal handler may have interrupted an earlier call of this method, which cannot continue until
        it returns. It therefore starts a second thread instead of waiting, and the later of the two ends immediately.
        """
        if self._id is None:
            threads.alive.add(self)
            self._joins.append(process.start_thread(self._main, self.name))

    def discard(self) -> None:
        """Close the event loop of a thread that will not be started."""
        self._loop.close()

    @property
    def current(self) -> bool:
        """Whether the calling code is running on the background event loop thread."""
        return thread_id() == self._id

    def submit(self, call: BlockingCall[Any]) -> None:
        """Schedule a call on the background event loop. This is safe from any thread, finalizer or signal handler.

        The call may never begin if its client is closed. Check that afterwards, and take the call back.
        """
        try:
            self._loop.call_soon_threadsafe(self._begin, call)
        except RuntimeError:
            if not self._loop.is_closed():
                raise

    def withdraw(self, call: BlockingCall[Any]) -> None:
        """Cancel a call for which the calling thread has stopped waiting.

        The call or the event loop may already have ended.
        """
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(call.cancel)

    def leave(self, registration: Registration) -> None:
        """Unregister a client, and stop the background thread if no client is left. This runs on that thread."""
        self.registrations.discard(registration)
        if not self.registrations and not self.is_retired:
            del threads.accepting[self.name]
            self.is_retired = True
        if self.is_retired and not self.registrations:  # `_register` may have added one just before the retirement.
            self._stop.set()

    def leave_soon(self, registration: Registration) -> None:
        """Call `leave` from any thread."""
        with suppress(RuntimeError):  # The loop has been closed.
            self._loop.call_soon_threadsafe(self.leave, registration)

    def join(self) -> None:
        """Wait for the background event loop thread to end, if the last client that used it has closed."""
        if self._stop.is_set():
            for join in self._joins.copy():
                with suppress(RuntimeError):  # A finalizer is running on a surplus thread.
                    join()
            logs.flush()

    def _begin(self, call: BlockingCall[Any]) -> None:
        if not self._stop.is_set():
            call.begin(self._loop)

    def _main(self) -> None:
        # `start` may have started two threads. One operation on a dict decides which of them runs the loop.
        winner = vars(self).setdefault("_id", thread_id())
        if winner == thread_id():
            try:
                with logs.relayed(), asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                    runner.run(self._serve())
            finally:
                self._id = _ENDED_THREAD_ID
                threads.alive.discard(self)

    async def _serve(self) -> None:
        """Keep the background event loop running until the last client has closed, and then let its tasks finish.

        These are calls whose responses have just arrived, and for which threads are waiting.
        """
        await self._stop.wait()
        other_tasks = asyncio.all_tasks() - {asyncio.current_task()}
        rest = asyncio.gather(*other_tasks, return_exceptions=True)
        timer = self._clock.call_at(self._clock.now() + DRAIN_S_MAX, rest.cancel)
        with suppress(asyncio.CancelledError):
            await rest
        timer.cancel()


def _links_of(registrations: set[Registration]) -> list[Link]:
    return [registration.link for registration in registrations.copy()]


class LoopThreads:
    """The loop threads of this process. A forked child begins without any."""

    def __init__(self) -> None:
        self.accepting: dict[str, LoopThread] = {}
        """By name, the loop threads that accept clients. Only a thread itself removes its entry."""
        self.alive: set[LoopThread] = set()
        """The loop threads that have been started and have not ended, including retired ones."""

    def named(self, name: str, create: Callable[[str], LoopThread]) -> LoopThread:
        """Return the thread that accepts clients under this name, which may not have been started yet."""
        thread = self.accepting.get(name)
        if thread is None:
            new = create(name)
            thread = self.accepting.setdefault(name, new)
            if thread is not new:
                new.discard()
        return thread

    def main_here(self) -> LoopThread | None:
        """Return the loop thread on which the caller is running, unless that is the standby thread."""
        return next((thread for thread in self.alive.copy() if thread.current and thread.name == THREAD_NAME), None)

    def is_any_current(self) -> bool:
        """Return whether the caller is running on a loop thread, where it must not wait for a client's threads."""
        return any(thread.current for thread in self._all())

    def open_links(self) -> list[Link]:
        """Return the links of the clients that use any of the threads."""
        return [link for thread in self._all() for link in _links_of(thread.registrations)]

    def other_loops(self) -> list[asyncio.AbstractEventLoop]:
        """Return the event loops that are running on other threads than the caller's."""
        return [thread._loop for thread in self.alive.copy() if not thread.current]

    def _all(self) -> set[LoopThread]:
        return {*self.alive.copy(), *self.accepting.copy().values()}

    def _restart_in_child(self) -> None:
        process.retain(self.alive, self.accepting)
        self.alive = set()
        self.accepting = {}


threads: Final = LoopThreads()
process.restart_after_fork(threads)
pause_during_forks(threads.other_loops)
