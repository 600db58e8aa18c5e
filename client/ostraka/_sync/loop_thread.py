"""The event loop in the background that runs the calls of all synchronous clients of a process.

Each client has a `Portal` into it. Rules for callers:
1. Any number of threads may call at once. What they submit in the same turn of the loop is sent in one frame.
2. Every call ends, and so does the wait for it, as the asyncio client promises; nothing here adds a time of its own.
3. A call that is waited for no longer (KeyboardInterrupt) is cancelled, and so withdrawn from its node.
4. After `close`, and in a process forked after the first call of any client, calls raise ClientClosed; on the loop
   thread, where they would wait for themselves, and where gevent has replaced threads, RuntimeError.

One loop for all clients, not one each: grpc.aio has a single poller per process, and it wakes every loop that it ever
met for every event. With several loops each event costs a turn of as many threads, all but one of which log a
BlockingIOError (grpc/grpc#25364), and a loop that has ended stays referenced until the last one has.

The thread runs from the first call of the first client until the last client has closed. It is a daemon, and clients
that were not closed are closed by an exit handler: the interpreter waits for other threads *before* it runs those, so
that such a client would keep the program from ending.
"""

from __future__ import annotations

import asyncio
import atexit
import contextvars
import os
import threading
import weakref
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, Generic, TypeVar

from ostraka.clock import BootClock
from ostraka.errors import ClientClosed
from ostraka.transport import process

Result = TypeVar("Result")

THREAD_NAME: Final = "ostraka-client"
REST_SECONDS_MAX: Final = 1.0

caller: Final = contextvars.ContextVar[threading.Thread | None]("ostraka_caller", default=None)
"""The thread for which a task of the loop thread runs: the owner of the locks that it acquires. Asyncio code in other
threads has none."""


@contextmanager
def called_here() -> Iterator[None]:
    """Read what depends on the caller without a call: it is this thread, unless the loop thread runs this for one."""
    before = caller.set(caller.get() or threading.current_thread())
    try:
        yield
    finally:
        caller.reset(before)


class Portal:
    """A synchronous client's access to the loop thread.

    The client shares its portal with its locks, leases, scans and transactions. The client is closed when the last of
    them has been garbage collected."""

    def __init__(self, close_client: Callable[[], Coroutine[Any, Any, None]]) -> None:
        link = _Link(close_client)
        self.run, self.start, self.close = link.run, link.start, link.close
        weakref.finalize(self, link.start_closing).atexit = False  # `_close_all` closes it at exit, and waits.


class _Link:
    """The state of a portal. The loop thread references it from the first call until the client is closed."""

    def __init__(self, close_client: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """`close_client` ends every call of the client; it is run on the loop, once, unless there never was a call."""
        self._close_client = close_client
        self._lock = threading.RLock()  # a finalizer or signal handler may come upon its own thread within
        self._thread: LoopThread | None = None
        self._closed = False

    def run(self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine on the loop, wait for it, and give or raise what comes of it."""
        call, thread = Call(coroutine), None
        try:
            process.check_fork()  # first of all: the lock may be lost as well
            with self._lock:  # so that nothing is submitted after the close
                thread = self._entered()
                thread.submit(call)
            call.wait()
        except BaseException:
            if thread is None:
                coroutine.close()
            else:
                thread.withdraw(call)
            raise
        return call.result()

    def start(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine after this thread's earlier calls, without waiting. Do nothing if the client is closed."""
        if not process.is_lost():
            with self._lock:
                if self._thread is not None and not self._closed:
                    return self._thread.submit(Call(coroutine))
        coroutine.close()

    def close(self) -> None:
        """Close the client and leave the thread, which ends with its last client. Harmless when repeated."""
        closing, thread = self.start_closing(), self._thread
        if closing is not None and thread is not None and not thread.current:
            closing.wait()
            thread.join()
            closing.result()

    def start_closing(self) -> Call[None] | None:
        """Begin to close without waiting, as a finalizer must not wait. None if there is nothing to close."""
        if process.is_lost():
            return None
        with self._lock:
            thread, was_closed = self._thread, self._closed
            self._closed = True
            if was_closed or thread is None:
                return None
            closing = Call(self._leave(thread))
            thread.submit(closing)
            return closing

    def _entered(self) -> LoopThread:
        """The thread to which a call may be submitted. Raises by rule 4."""
        if self._closed:
            raise ClientClosed("close() was called")
        if self._thread is None:
            process.check_threads()
            self._thread = _enter(self)
        if self._thread.current:
            raise RuntimeError("a call from the client's background thread would wait for itself: use another thread")
        return self._thread

    async def _leave(self, thread: LoopThread) -> None:
        try:
            await self._close_client()
        finally:
            thread.leave(self)


class Call(Generic[Result]):
    """A coroutine that runs on the loop, and the thread that waits for it."""

    def __init__(self, coroutine: Coroutine[Any, Any, Result]) -> None:
        self._coroutine = coroutine
        self._caller = threading.current_thread()
        self._task: asyncio.Task[Result] | None = None
        self._running = threading.Lock()  # held until the end: a Future would cost half of the way there and back again
        self._running.acquire()

    def wait(self) -> None:
        """Return once it has ended. To be called once."""
        self._running.acquire()

    def result(self) -> Result:
        """What came of it, given or raised. To be called once, after the end."""
        assert self._task is not None
        try:
            return self._task.result()
        finally:
            self._task = None  # else the exception, its traceback and the frame of this call keep each other alive

    def begin(self, loop: asyncio.AbstractEventLoop) -> None:
        """Run. On the loop, in a context of its own."""
        caller.set(self._caller)
        self._task = loop.create_task(self._coroutine)
        self._task.add_done_callback(self._end)

    def cancel(self) -> None:
        """Nobody waits any longer: end soon, or do not begin. On the loop."""
        if self._task is None:
            self._coroutine.close()
        else:
            self._task.cancel()

    def _end(self, task: asyncio.Task[Result]) -> None:
        if not task.cancelled():
            task.exception()  # has been seen, also where nobody waits any longer
        self._running.release()


class LoopThread:
    """A thread that runs an event loop, from when it is made until the last portal has left."""

    def __init__(self) -> None:
        self.portals: set[_Link] = set()
        self._loop = asyncio.new_event_loop()
        self._stop = asyncio.Event()
        self._thread = threading.Thread(target=self._main, name=THREAD_NAME, daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # too many threads, or the interpreter ends
            self._loop.close()
            raise

    @property
    def current(self) -> bool:
        """Whether this very code runs in it."""
        return threading.current_thread() is self._thread

    def submit(self, call: Call[Any]) -> None:
        """Run a call. From any thread, also within a finalizer or signal handler."""
        self._loop.call_soon_threadsafe(call.begin, self._loop)

    def withdraw(self, call: Call[Any]) -> None:
        """Cancel a call whose thread waits no longer. It may have ended, and the loop with it."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(call.cancel)

    def leave(self, portal: _Link) -> None:
        """End the thread if this was the last portal. On the loop."""
        global _shared
        with _lock:
            self.portals.discard(portal)
            if not self.portals:
                self._stop.set()
                if _shared is self:
                    _shared = None

    def join(self) -> None:
        """Wait for the end, if the last portal has left."""
        if not self.portals:
            self._thread.join()

    def _main(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._until_left())

    async def _until_left(self) -> None:
        """Then let what is left come to its end: calls that have their answer but not had their turn, and tasks of
        gRPC, which would otherwise hand their last events to a closed loop, and log that."""
        await self._stop.wait()
        rest = asyncio.gather(*(asyncio.all_tasks() - {asyncio.current_task()}), return_exceptions=True)
        clock = BootClock()
        enough = clock.call_at(clock.now() + REST_SECONDS_MAX, rest.cancel)
        with suppress(asyncio.CancelledError):
            await rest
        enough.cancel()


_lock = threading.RLock()  # a finalizer or signal handler may come upon its own thread within
_is_exiting = False
_shared: LoopThread | None = None
_lost: LoopThread | None = None
"""That of the parent of a forked process. Kept: what it holds of gRPC would crash on its way to the garbage."""


def _enter(portal: _Link) -> LoopThread:
    """The thread that runs until this portal, and all others, have left."""
    global _shared
    process.mark_used()
    with _lock:
        if _shared is None:
            _shared = LoopThread()
        _shared.portals.add(portal)
        return _shared


def is_exiting() -> bool:
    """Return whether the interpreter is exiting and has begun to close the remaining clients."""
    return _is_exiting


def _close_all() -> None:
    global _is_exiting
    _is_exiting = True
    for portal in [] if _shared is None else list(_shared.portals):
        portal.close()


def _after_fork_in_child() -> None:
    global _lock, _shared, _lost
    if _shared is not None:
        _lost = _shared
    _lock, _shared = threading.RLock(), None


atexit.register(_close_all)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
