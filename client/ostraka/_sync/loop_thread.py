"""The background event loop that runs the calls of all synchronous clients in a process.

Each client submits its calls through a `Portal`.

1. Any number of threads can call concurrently. Calls submitted in the same loop iteration share one gRPC message.
2. Every call ends within the asyncio client's deadline. This module adds no timeout of its own.
3. If a thread stops waiting, for example on KeyboardInterrupt, its call is cancelled and withdrawn from the node.
4. Calls raise ClientClosed after `close`, and in a process that was forked after any client's first call. They raise
   RuntimeError on the loop thread, where they would deadlock, and if gevent has replaced threads.

All clients share one loop, because grpc.aio has one poller per process, which wakes every loop that it has ever seen on
every event. With several loops, each event wakes that many threads, all but one of which log a BlockingIOError
(grpc/grpc#25364). A loop that has ended also stays referenced until the last one ends.

The thread runs from the first call of the first client until the last client has closed. It is a daemon thread, and an
exit handler closes the remaining clients. The interpreter waits for other threads *before* it runs exit handlers, so an
unclosed client would otherwise keep the program from exiting.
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
DRAIN_S_MAX: Final = 1.0
"""The maximum time for which the background event loop waits for its remaining tasks when it shuts down."""

caller: Final = contextvars.ContextVar[threading.Thread | None]("ostraka_caller", default=None)
"""The application thread on whose behalf a task of the background event loop runs.

That thread owns the locks that the task acquires. The value is None for code that uses the asyncio client directly.
"""


@contextmanager
def called_here() -> Iterator[None]:
    """Make the current thread count as the caller within a `with` block, so that it can inspect the locks it owns.

    If a calling thread is already recorded, it is kept.
    """
    before = caller.set(caller.get() or threading.current_thread())
    try:
        yield
    finally:
        caller.reset(before)


class Portal:
    """A synchronous client's handle for running coroutines on the background event loop thread.

    The client shares its portal with its locks, leases, scans, watches and transactions. The client is closed when the
    last of them has been garbage collected."""

    def __init__(self, close_client: Callable[[], Coroutine[Any, Any, None]]) -> None:
        link = _Link(close_client)
        self.run, self.start, self.close = link.run, link.start, link.close
        weakref.finalize(self, link.start_closing).atexit = False  # `_close_all` closes it at exit, and waits.


class _Link:
    """Connects one synchronous client to the background event loop thread, and tracks whether the client is closed.

    The loop thread references it from the first call until the client is closed.
    """

    def __init__(self, close_client: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Create the state that connects a synchronous client to its background event loop.

        `close_client` ends all calls of the client. It runs once on the loop, unless no call was ever made.
        """
        self._close_client = close_client
        self._lock = threading.RLock()  # A finalizer or signal handler can re-enter on the same thread.
        self._thread: LoopThread | None = None
        self._closed = False

    def run(self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine on the background event loop, wait for it, and return its result or raise its exception."""
        call, thread = Call(coroutine), None
        try:
            process.check_fork()  # This comes first, because a fork may have left the lock held.
            with self._lock:  # Nothing may be submitted after the close.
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
        """Submit a coroutine to the background event loop without waiting. Do nothing if the client is closed.

        The coroutine starts after the earlier calls of this thread.
        """
        if not process.is_lost():
            with self._lock:
                if self._thread is not None and not self._closed:
                    return self._thread.submit(Call(coroutine))
        coroutine.close()

    def close(self) -> None:
        """Close the client, and stop the background thread if no other client uses it.

        A repeated call has no effect.
        """
        closing, thread = self.start_closing(), self._thread
        if closing is not None and thread is not None and not thread.current:
            closing.wait()
            thread.join()
            closing.result()

    def start_closing(self) -> Call[None] | None:
        """Start closing the client without waiting, which is safe in a finalizer.

        Return None if there is nothing to close.
        """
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
        """Return the background event loop thread, which is started on first use.

        Raises ClientClosed if the client is closed, or RuntimeError if the current thread cannot wait for a call.
        """
        if self._closed:
            raise ClientClosed("close() was called on this client")
        if self._thread is None:
            process.check_threads()
            self._thread = _enter(self)
        if self._thread.current:
            raise RuntimeError(
                "a blocking call from the client's own background thread would deadlock: call it from another thread"
            )
        return self._thread

    async def _leave(self, thread: LoopThread) -> None:
        try:
            await self._close_client()
        finally:
            thread.leave(self)


class Call(Generic[Result]):
    """One call of a synchronous client: a coroutine on the background event loop, for which a thread waits."""

    def __init__(self, coroutine: Coroutine[Any, Any, Result]) -> None:
        self._coroutine = coroutine
        self._caller = threading.current_thread()
        self._task: asyncio.Task[Result] | None = None
        self._running = threading.Lock()  # Held until the call ends. A Future would be much slower.
        self._running.acquire()

    def wait(self) -> None:
        """Block the calling thread until the call's coroutine has ended on the background event loop.

        Call this only once.
        """
        self._running.acquire()

    def result(self) -> Result:
        """Return the coroutine's result or raise its exception. Call this only once, after it has ended."""
        assert self._task is not None
        try:
            return self._task.result()
        finally:
            self._task = None  # An exception would otherwise form a reference cycle with this frame.

    def begin(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start the call's coroutine as a task with its own context. This method runs on the background event loop."""
        caller.set(self._caller)
        self._task = loop.create_task(self._coroutine)
        self._task.add_done_callback(self._end)

    def cancel(self) -> None:
        """Cancel the call's coroutine, even if it has not started. This method runs on the background event loop."""
        if self._task is None:
            self._coroutine.close()
        else:
            self._task.cancel()

    def _end(self, task: asyncio.Task[Result]) -> None:
        if not task.cancelled():
            task.exception()  # Mark it as retrieved, even if the thread has stopped waiting.
        self._running.release()


class LoopThread:
    """A thread that runs an event loop from its creation until the last synchronous client has closed."""

    def __init__(self) -> None:
        self.portals: set[_Link] = set()
        self._loop = asyncio.new_event_loop()
        self._stop = asyncio.Event()
        self._thread = threading.Thread(target=self._main, name=THREAD_NAME, daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # There are too many threads, or the interpreter is exiting.
            self._loop.close()
            raise

    @property
    def current(self) -> bool:
        """Whether the calling code is running on the background event loop thread."""
        return threading.current_thread() is self._thread

    def submit(self, call: Call[Any]) -> None:
        """Schedule a call on the background event loop. This is safe from any thread, finalizer or signal handler."""
        self._loop.call_soon_threadsafe(call.begin, self._loop)

    def withdraw(self, call: Call[Any]) -> None:
        """Cancel a call for which the calling thread has stopped waiting.

        The call or the event loop may already have ended.
        """
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(call.cancel)

    def leave(self, portal: _Link) -> None:
        """Unregister a closed client, and stop the background thread if no client is left. This runs on that thread."""
        global _shared
        with _lock:
            self.portals.discard(portal)
            if not self.portals:
                self._stop.set()
                if _shared is self:
                    _shared = None

    def join(self) -> None:
        """Wait for the background event loop thread to end, if the last client that used it has closed."""
        if not self.portals:
            self._thread.join()

    def _main(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        """Keep the background event loop running until the last client has closed, and then let its tasks finish.

        These are calls whose responses have just arrived, and gRPC's tasks, which would otherwise deliver their last
        events to a closed loop and log an error.
        """
        await self._stop.wait()
        rest = asyncio.gather(*(asyncio.all_tasks() - {asyncio.current_task()}), return_exceptions=True)
        clock = BootClock()
        timer = clock.call_at(clock.now() + DRAIN_S_MAX, rest.cancel)
        with suppress(asyncio.CancelledError):
            await rest
        timer.cancel()


_lock = threading.RLock()  # A finalizer or signal handler can re-enter on the same thread.
_is_exiting = False
_shared: LoopThread | None = None
_inherited: LoopThread | None = None
"""In a forked process, the parent's background event loop thread.

It stays referenced, because finalizing its gRPC objects would crash.
"""


def _enter(portal: _Link) -> LoopThread:
    """Register a synchronous client, and return the background event loop thread that all clients share."""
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
    global _lock, _shared, _inherited
    if _shared is not None:
        _inherited = _shared
    _lock, _shared = threading.RLock(), None


atexit.register(_close_all)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
