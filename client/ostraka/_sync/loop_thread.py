"""The background event loop that runs the calls of all synchronous clients in a process.

Each client submits its calls through a `Portal`.

1. Any number of threads can call concurrently. Calls submitted in the same loop iteration share one gRPC message.
2. Every call ends within the asyncio client's deadline. This module adds no timeout of its own.
3. If a thread stops waiting, for example on KeyboardInterrupt, its call is cancelled and withdrawn from the node.
4. Calls raise ClientClosed after `close`. They raise RuntimeError on the loop thread, where they would deadlock.
5. A short call starts on its own thread if no other short call is in flight (`_calls/direct.py`). An interrupted call
   counts as in flight until the loop has cancelled it, so that a later write cannot overtake it.
6. A forked process starts its own loop thread with its first call.
7. Under gevent, the callers are greenlets (`waiting.py`), and all calls run on the loop. A greenlet could not return a
   borrowed connection while another one computes.

The thread runs from the first call of the first client until the last client has closed. It is a daemon thread, and an
exit handler closes the remaining clients. The interpreter waits for other threads *before* it runs exit handlers, so an
unclosed client would otherwise keep the program from exiting.
"""

from __future__ import annotations

import _thread
import asyncio
import atexit
import contextvars
import selectors
import weakref
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, Generic, Protocol, TypeVar, cast

from ostraka._calls.caller import Caller
from ostraka._calls.direct import DirectCall
from ostraka._sync.waiting import current_caller, new_lock, new_signal, uses_gevent
from ostraka.clock import BootClock
from ostraka.errors import ClientClosed, OutcomeUnknown
from ostraka.transport import process

Result = TypeVar("Result")

THREAD_NAME: Final = "ostraka-client"
DRAIN_S_MAX: Final = 1.0
"""The maximum time for which the background event loop waits for its remaining tasks when it shuts down."""

caller: Final = contextvars.ContextVar[object]("ostraka_caller", default=None)
"""The application thread or greenlet on whose behalf a task of the background event loop runs.

That thread owns the locks that the task acquires. The value is None for code that uses the asyncio client directly.
"""

_thread_id: Final[Callable[[], int]] = process.original(_thread, "get_ident")


@contextmanager
def called_here() -> Iterator[None]:
    """Make the current thread count as the caller within a `with` block, so that it can inspect the locks it owns.

    If a calling thread is already recorded, it is kept.
    """
    process.check_fork()
    before = caller.set(current_caller() if caller.get() is None else caller.get())
    try:
        yield
    finally:
        caller.reset(before)


class AsyncioClient(Protocol):
    """The members of `ostraka.aio.Client` that a portal uses."""

    @property
    def _caller(self) -> Caller: ...

    def _lend(self) -> None: ...

    async def close(self) -> None: ...


class Portal:
    """A synchronous client's handle for running coroutines on the background event loop thread.

    Pass `is_short=True` to `run` if the coroutine meets the conditions of `DirectCalls.step`.

    The client shares its portal with its locks, leases, scans, watches and transactions. The client is closed when the
    last of them has been garbage collected."""

    def __init__(self, client: AsyncioClient) -> None:
        link = _Link(client)
        self.run, self.start, self.close = link.run, link.start, link.close
        weakref.finalize(self, link.start_closing).atexit = False  # `_close_all` closes it at exit, and waits.


class _Link(process.Local):
    """Connects one synchronous client to the background event loop thread, and tracks whether the client is closed.

    The loop thread references it from the first call until the client is closed.
    """

    def __init__(self, client: AsyncioClient) -> None:
        self._client = client
        self._closed = False
        self._reset()
        process.restart_after_fork(self)

    def _restart_in_child(self) -> None:
        process.retain(self._in_flight)
        self._reset()

    def _reset(self) -> None:
        self._lock = _thread.RLock()  # A finalizer or signal handler can re-enter on the same thread.
        self._thread: LoopThread | None = None
        self._in_flight: set[Call[Any]] = set()
        """The short calls that have not ended, and the interrupted calls that have not been cancelled yet."""

    def run(self, coroutine: Coroutine[Any, Any, Result], *, is_short: bool = False) -> Result:
        """Run a coroutine, wait for it, and return its result or raise its exception."""
        call, thread = Call(coroutine, self._finish), None
        with call.attended:
            try:
                process.check_fork()  # This comes first, because a fork may have left the lock held.
                if self._in_flight:
                    self._withdraw_unattended()
                if is_short and not uses_gevent():
                    call.is_alone = not self._in_flight
                    self._in_flight.add(call)
                    if call.is_alone and (calls := self._client._caller.direct).has_loans and self._may_block():
                        call.direct = DirectCall(calls)
                        try:
                            calls.step(call.direct, coroutine)
                        except StopIteration as done:
                            self._in_flight.discard(call)
                            return cast(Result, done.value)
                with self._lock:  # Nothing may be submitted after the close.
                    thread = self._entered(call)
                    thread.submit(call)
                call.wait()
            except BaseException:
                self._withdraw(call, is_submitted=thread is not None)
                raise
        return call.result()

    def _may_block(self) -> bool:
        return not self._closed and self._thread is not None and not self._thread.current

    def _withdraw(self, call: Call[Any], *, is_submitted: bool) -> None:
        if not is_submitted:
            call.discard()
        if self._thread is not None and (is_submitted or call.direct is not None):
            self._in_flight.add(call)
            self._thread.withdraw(call)
        else:
            self._in_flight.discard(call)

    def _withdraw_unattended(self) -> None:
        """Withdraw the calls whose cleanup was itself interrupted."""
        for call in tuple(self._in_flight):
            if not call.attended.locked() and call in self._in_flight:
                if self._thread is None:
                    self._in_flight.discard(call)
                else:
                    self._thread.withdraw(call)

    def _finish(self, call: Call[Any]) -> None:
        """Record that a call has ended. This runs on the background event loop, possibly more than once."""
        if call.direct is not None:
            call.direct.finish()
        self._in_flight.discard(call)
        if call.is_alone and not self._in_flight and not self._closed:
            self._client._lend()
        elif self._in_flight:
            self._client._caller.direct.has_loans = False

    def start(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Submit a coroutine to the background event loop without waiting. Do nothing if the client is closed.

        The coroutine starts after the earlier calls of this thread.
        """
        process.check_fork()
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
        process.check_fork()
        with self._lock:
            thread, was_closed = self._thread, self._closed
            self._closed = True
            if was_closed or thread is None:
                return None
            closing = Call(self._leave(thread))
            thread.submit(closing)
            return closing

    def _entered(self, call: Call[Any]) -> LoopThread:
        """Return the background event loop thread, which is started on first use.

        Raises ClientClosed if the client is closed, or RuntimeError if the current thread cannot wait for a call.
        """
        if self._closed:
            if call.direct is not None and call.direct.may_have_written:
                raise OutcomeUnknown("close() was called after the write had been sent")
            raise ClientClosed("close() was called on this client")
        if self._thread is None:
            process.check_threads()
            self._thread = _enter(self)
        if self._thread.current:
            raise RuntimeError(
                "a blocking call from the client's own background thread would deadlock: call it from another thread, "
                "and not from a finalizer such as __del__, which can run on any thread"
            )
        return self._thread

    async def _leave(self, thread: LoopThread) -> None:
        try:
            await self._client.close()
        finally:
            thread.leave(self)


class Call(Generic[Result]):
    """One call of a synchronous client: a coroutine on the background event loop, for which a thread waits."""

    def __init__(
        self, coroutine: Coroutine[Any, Any, Result], on_end: Callable[[Call[Any]], None] = lambda _: None
    ) -> None:
        self.is_alone = False
        """Whether the call is short, and began while no other short call was in flight."""
        self.direct: DirectCall | None = None
        self.attended = new_lock()
        """Held while the caller is in `run`. Unlike cleanup code, a `with` block releases it despite any interrupt."""
        self._is_cancelled = False
        self._on_end = on_end
        self._coroutine = coroutine
        self._caller = current_caller()
        self._task: asyncio.Task[Result] | None = None
        self._wait, self._wake = new_signal()

    def wait(self) -> None:
        """Block the calling thread until the call's coroutine has ended on the background event loop.

        Call this only once.
        """
        self._wait()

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
        if self.direct is not None:
            self.direct.is_on_loop = True
        self._task = loop.create_task(self._coroutine)
        self._task.add_done_callback(self._end)

    def cancel(self) -> None:
        """Cancel the call's coroutine, even if it has not started. This method runs on the background event loop."""
        if self._task is None:
            self.discard()
        if self._task is None or self._task.done():
            self._on_end(self)
        elif not self._is_cancelled:
            self._is_cancelled = True
            self._task.cancel()

    def discard(self) -> None:
        """Close the coroutine of a call that the event loop has not started."""
        self._coroutine.close()

    def _end(self, task: asyncio.Task[Result]) -> None:
        if not task.cancelled():
            task.exception()  # Mark it as retrieved, even if the thread has stopped waiting.
        try:
            self._on_end(self)
        finally:
            self._wake()


class LoopThread:
    """A thread that runs an event loop from its creation until the last synchronous client has closed."""

    def __init__(self) -> None:
        self.portals: set[_Link] = set()
        selector = process.original(selectors, "DefaultSelector")()
        self._loop = asyncio.SelectorEventLoop(selector)  # Other kinds of loop cannot lend their sockets.
        self._stop = asyncio.Event()
        self._id: int | None = None
        try:
            self._join = process.start_thread(self._main, THREAD_NAME)
        except RuntimeError:  # There are too many threads, or the interpreter is exiting.
            self._loop.close()
            raise

    @property
    def current(self) -> bool:
        """Whether the calling code is running on the background event loop thread."""
        return _thread_id() == self._id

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
            self._join()

    def _main(self) -> None:
        self._id = _thread_id()
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        """Keep the background event loop running until the last client has closed, and then let its tasks finish.

        These are calls whose responses have just arrived, and for which threads are waiting.
        """
        await self._stop.wait()
        rest = asyncio.gather(*(asyncio.all_tasks() - {asyncio.current_task()}), return_exceptions=True)
        clock = BootClock()
        timer = clock.call_at(clock.now() + DRAIN_S_MAX, rest.cancel)
        with suppress(asyncio.CancelledError):
            await rest
        timer.cancel()


_lock = _thread.RLock()  # A finalizer or signal handler can re-enter on the same thread.
_is_exiting = False
_shared: LoopThread | None = None


def _enter(portal: _Link) -> LoopThread:
    """Register a synchronous client, and return the background event loop thread that all clients share."""
    global _shared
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


class _SharedState:
    """Represents this module's variables when the process is forked."""

    def _restart_in_child(self) -> None:
        global _lock, _shared
        process.retain(_shared)
        _lock, _shared = _thread.RLock(), None


_shared_state: Final = _SharedState()
process.restart_after_fork(_shared_state)
atexit.register(_close_all)
