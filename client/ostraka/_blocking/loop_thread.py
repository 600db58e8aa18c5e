"""The background event loop that runs the calls of all synchronous clients in a process.

    client -> Portal -> _LoopLink <-> _LoopRegistration <-> LoopThread (shared by all clients)

A client submits its calls through its `Portal`, and its link does the work. The loop thread references no portal,
so the portal of a forgotten client can be garbage collected, which closes that client.

A *short* call is one that can start on its caller's thread, over a connection that the loop has lent.

1. Any number of threads can call concurrently. Calls submitted in the same loop iteration share one gRPC message.
2. Every call ends within the asyncio client's deadline. Only a finalizer on the loop thread waits less.
3. If a thread stops waiting, for example on KeyboardInterrupt, its call is cancelled and withdrawn from the node.
4. Calls raise ClientClosed after `close`.
5. A short call starts on its own thread if no other short call is in flight (`_core/calls/direct.py`). An interrupted
   call counts as in flight until the loop has cancelled it, so that a later write cannot overtake it.
6. A fork pauses the loop between two callbacks (`fork_pause.py`). The child starts its own loop with its first call.
7. Under gevent, the callers are greenlets (`waiting.py`), and all calls run on the loop. A greenlet could not return a
   borrowed connection while another one computes.
8. This module has no lock for which a thread could wait, because a finalizer or a signal handler can make a call
   between any two instructions. Where threads compete, one operation on a dict decides.
9. A finalizer on the loop thread cannot wait for that loop. It uses a standby client, which has a loop thread of its
   own. A call that needs the state of the blocked loop runs after the finalizer (`complete`), or is rejected (`run`).

The thread runs from the first call of the first client until the last client has closed. It is a daemon thread, and an
exit handler closes the remaining clients. The interpreter waits for other threads *before* it runs exit handlers, so an
unclosed client would otherwise keep the program from exiting. A later exit handler or finalizer that uses such a client
opens it again. Once no other thread can run, the exiting thread runs the event loop itself during each call.
"""

import asyncio
import atexit
import logging
import os
import selectors
import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final

from ostraka._blocking import garbage, logs
from ostraka._blocking.call import BlockingCall
from ostraka._blocking.fork_pause import ForkPause
from ostraka._blocking.waiting import current_caller, thread_id, uses_gevent
from ostraka._core.calls.direct import DirectCall
from ostraka._core.leases.owners import calling_thread
from ostraka._core.leases.validity import RENEW_AFTER_SHARE
from ostraka._core.state.base import BaseClient
from ostraka._util import process, uwsgi_master
from ostraka._util.clock import BootClock, BootClockLoop, time_limit
from ostraka.errors import ClientClosed, OstrakaError, OutcomeUnknown

THREAD_NAME: Final = "ostraka-client"
STANDBY_THREAD_NAME: Final = "ostraka-standby"
STALL_SHARE: Final = 0.5
"""The fraction of the client's timeout for which finalizers may block one iteration of the event loop."""
DRAIN_S_MAX: Final = 1.0
"""The maximum time for which the background event loop waits for its remaining tasks when it shuts down."""

_ON_LOOP: Final = "the call comes from a finalizer or callback on the client's background thread, which cannot wait"
_EXIT_LOOP_NAME: Final = "exit"
_ENDED_THREAD_ID: Final = 0
"""Replaces the id of a loop thread that has ended, because a new thread can get the same id."""
_logger: Final = logging.getLogger("ostraka")


class LoopBlocked(RuntimeError):
    """A call was not made, because its thread is running the event loop for which it would have to wait."""


@contextmanager
def called_here() -> Iterator[None]:
    """Make the current thread count as the caller within a `with` block, so that it can inspect the locks it owns.

    If a calling thread is already recorded, it is kept.
    """
    process.check_fork()
    caller = calling_thread.get()
    if caller is None:
        caller = current_caller()
    before = calling_thread.set(caller)
    try:
        yield
    finally:
        calling_thread.reset(before)


class Portal:
    """A synchronous client's handle for running coroutines on the background event loop thread.

    Pass `is_short=True` to `run` if the coroutine meets the conditions of `DirectCalls.step`.

    The client shares its portal with its locks, leases, scans, watches and transactions. The client is closed when the
    last of them has been garbage collected."""

    def __init__(self, client: BaseClient, *, is_standby: bool = False) -> None:
        client._cores.is_pinned = True
        link = _StandbyLink(client) if is_standby else _LoopLink(client)
        self._link = link
        self.run = link.run
        self.complete = link.complete
        self.start = link.start
        self.close = link.close
        self.needs_standby = link.needs_standby

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        """Close the client when this object is freed, which happens after all finalizers in its reference cycle.

        `is_finalizing` is bound in advance, because an exiting interpreter may have cleared this module's variables.
        """
        if not is_finalizing():
            # Other finalizers in the cycle may still use the client, so it is closed only when the marker is freed.
            self._marker = _LifetimeMarker()
            finalizer = weakref.finalize(self._marker, self._link.start_closing)
            finalizer.atexit = False  # At exit, `_close_all` closes the client, and waits for that.


class _LifetimeMarker:
    """An object that is freed together with its owner, but is too new to be part of the current garbage collection."""


class _WriteOnce[Value]:
    """Keeps the first value that any thread offers.

    It uses one atomic operation on a dict, because a finalizer or a signal handler could deadlock on a lock.
    """

    def __init__(self) -> None:
        self._slot: dict[str, Value] = {}

    def offer(self, value: Value) -> Value:
        """Store a value unless there already is one, and return the stored value."""
        return self._slot.setdefault("value", value)

    @property
    def value(self) -> Value:
        """The stored value. It exists only after the first `offer`."""
        return self._slot["value"]


class _LoopLink(process.Local):
    """Connects one synchronous client to the background event loop thread, and tracks whether the client is closed.

    The loop thread references it from the first call until the client is closed.

    - Unused: `_thread` is None. The first call registers with a loop thread (`_open`).
    - Open: `_thread` is set. In a forked process, the link is unused again.
    - Closed: `_closed` is set, and `_leave` ends the registration, if there is one. Only the exiting thread
      (`_reopen_at_exit`) and the test kit (`reopen`) can make the link unused again.
    """

    _thread_name = THREAD_NAME

    def __init__(self, client: BaseClient) -> None:
        self._client = client
        self._closed = False
        self._was_closed_by_exit = False
        """Whether the exit handler has closed the client, and not the program. Only then may it be reopened."""
        self._reset()
        process.restart_after_fork(self)
        _links.add(self)

    def _restart_in_child(self) -> None:
        process.retain(self._in_flight, self._unattended)
        self._reset()

    def _reset(self) -> None:
        self._thread: LoopThread | None = None
        self._registration: _WriteOnce[_LoopRegistration | None] = _WriteOnce()
        """The client's registration with its loop thread, or None if it was closed before its first call."""
        self._closer: _WriteOnce[object] = _WriteOnce()
        """A token of the one call of `start_closing` that closes the client."""
        self._detached: set[BlockingCall[Any]] = set()
        """The calls that continue although their callers could not wait for them."""
        self._in_flight: set[BlockingCall[Any]] = set()
        """The short calls that have not ended, and the interrupted calls that have not been cancelled yet."""
        self._unattended: dict[BlockingCall[Any], None] = {}
        """The interrupted calls whose withdrawal was interrupted as well. The next call withdraws them."""

    def run[Result](self, coroutine: Coroutine[Any, Any, Result], *, is_short: bool = False) -> Result:
        """Run a coroutine, wait for it, and return its result or raise its exception.

        Raises LoopBlocked, and does not run the coroutine, on the client's own loop thread.
        """
        call = BlockingCall(coroutine, self._finish)
        thread = None
        try:
            process.check_fork()
            if self._unattended:
                self._withdraw_unattended()

            if is_short and not uses_gevent():
                call.is_alone = not self._in_flight
                self._in_flight.add(call)

            # A lone call starts on this thread, which saves two thread switches. Concurrent calls gain more from the
            # event loop, where they share batches.
            if call.is_alone:
                calls = self._client._core.caller.direct
                if calls.has_loans and self._may_block():
                    call.direct = DirectCall(calls)
                    try:
                        calls.step(call.direct, coroutine)
                    except StopIteration as done:  # The call has finished. Otherwise the loop continues it below.
                        self._in_flight.discard(call)
                        return done.value  # type: ignore[no-any-return]  # `cast` would cost a call.

            thread = self._thread_for(call)
            thread.submit(call)
            if self._closed and call.take_back():  # The loop may have ended before the call was submitted.
                raise _closed_error(call)
            call.wait()
        except BaseException:
            try:
                self._withdraw(call, is_submitted=thread is not None)
            except BaseException:
                # A second interruption has arrived. Python runs signal handlers at function calls, so this uses an
                # assignment to a dict instead of `set.add`, which a third one could interrupt.
                self._unattended[call] = None
                raise
            raise
        return call.result()

    def complete[Result](self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine like `run`. If this thread cannot wait for it, let it continue, and raise OutcomeUnknown."""
        if self._thread is None or not self._thread.current or self._closed:
            return self.run(coroutine)
        call = BlockingCall(coroutine, self._finish)
        self._thread.submit(call)
        raise self._detach(call)

    def needs_standby(self) -> bool:
        """Return whether calls from this thread need the standby client. An exiting program's client is reopened."""
        process.check_fork()
        self._reopen_at_exit()
        return self._thread_name == THREAD_NAME and not self._closed and _main_loop_here() is not None

    def _detach(self, call: BlockingCall[Any]) -> OutcomeUnknown:
        """Let a submitted call continue without its caller, and return the exception for that caller."""
        assert self._thread is not None
        self._detached.add(call)
        self._thread.submit(BlockingCall(self._log_detached_failure(call)))
        return OutcomeUnknown(f"{_ON_LOOP}; it continues in the background, and a failure will be logged")

    async def _log_detached_failure(self, call: BlockingCall[Any]) -> None:
        """Wait for a detached call, and log its failure."""
        try:
            await call.ended()
            call.result()
        except Exception as error:
            _logger.warning("a call from a finalizer has failed in the background: %s", error)
        finally:
            self._detached.discard(call)

    def _may_block(self) -> bool:
        """Return whether the link is open, and the caller is not on its loop thread."""
        return not self._closed and self._thread is not None and not self._thread.current

    def _withdraw(self, call: BlockingCall[Any], *, is_submitted: bool) -> None:
        """Dispose of a call whose caller has stopped waiting. The loop cancels it if it may have begun."""
        if not is_submitted:
            call.discard()
        if self._thread is not None and (is_submitted or call.direct is not None):
            # It counts as in flight until the loop has cancelled it, so that a later write cannot overtake it.
            self._in_flight.add(call)
            self._thread.withdraw(call)
        else:
            self._in_flight.discard(call)

    def _withdraw_unattended(self) -> None:
        for call in self._unattended.copy():
            if self._thread is None:
                self._in_flight.discard(call)
            else:
                self._thread.withdraw(call)
            self._unattended.pop(call, None)

    def _finish(self, call: BlockingCall[Any]) -> None:
        """Record that a call has ended. This runs on the background event loop, possibly more than once."""
        if call.direct is not None:
            call.direct.finish()
        self._in_flight.discard(call)

        # After a lone call, the next one is probably alone too, and can use the connections on its own thread.
        if call.is_alone and not self._in_flight and not self._closed:
            self._client._core.lend()
        elif self._in_flight:
            self._client._core.caller.direct.has_loans = False

    def start(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Submit a coroutine to the background event loop without waiting. Do nothing if the client is closed.

        The coroutine starts after the earlier calls of this thread.
        """
        process.check_fork()
        call = BlockingCall(coroutine)
        thread = self._thread
        if thread is not None and not self._closed:
            thread.submit(call)

        # This is checked again, because another thread may have closed the client, and ended the loop, meanwhile.
        if thread is None or self._closed:
            call.take_back()

    def close(self) -> None:
        """Close the client, and stop the background thread if no other client uses it.

        A repeated call has no effect.
        """
        closing = self.start_closing()
        if closing is None:
            return

        registration = self._registration.value
        assert registration is not None, "only a registered client has anything to close"
        thread = registration.thread
        if not thread.current:  # The loop thread cannot wait for itself.
            closing.wait()
            thread.join()
            closing.result()

    def close_at_exit(self) -> None:
        """Close the client, but let the exiting thread open it again."""
        was_open = not self._closed
        self.close()
        self._was_closed_by_exit = was_open

    def _reopen_at_exit(self) -> None:
        """Let the exiting thread use a client that the exit handler has closed.

        The order of exit handlers is arbitrary, and finalizers run after all of them.
        """
        if self._was_closed_by_exit and thread_id() == _exiting_thread:
            self._was_closed_by_exit = False
            self._client._core.leasing.is_closed = False  # Otherwise the new core would be closed too.
            self._client._restart_in_child()  # As after a fork, the client continues without its old state.
            self._reset()
            self._closed = False

    def start_closing(self) -> BlockingCall[None] | None:
        """Start closing the client without waiting, which is safe in a finalizer.

        Return None if there is nothing to close.
        """
        process.check_fork()
        self._closed = True
        self._was_closed_by_exit = False

        # If the client has not registered yet, this keeps a concurrent first call from doing so.
        registration = self._registration.offer(None)
        if registration is None:
            return None
        closer = object()
        if self._closer.offer(closer) is not closer:
            return None

        closing = BlockingCall(self._leave(registration))
        registration.thread.submit(closing)
        return closing

    def _thread_for(self, call: BlockingCall[Any]) -> LoopThread:
        """Return the background event loop thread. Raises ClientClosed or LoopBlocked."""
        if self._closed or (thread := self._thread) is None:
            thread = self._open(call)
        if thread.current:
            raise LoopBlocked(f"{_ON_LOOP}, so it would deadlock: make the call from another thread")
        return thread

    def _open(self, call: BlockingCall[Any]) -> LoopThread:
        """Register with the loop thread, which is started on first use, and return it. Raises ClientClosed."""
        self._reopen_at_exit()
        if not self._closed:
            process.check_threads()
            uwsgi_master.warn_of_thread()
            offered = _register(self, self._thread_name)
            registration = self._registration.offer(offered)
            if registration is not offered:  # Another thread has opened or closed the client meanwhile.
                offered.thread.leave_soon(offered)
            self._thread = None if registration is None else registration.thread
        if self._closed or self._thread is None:
            raise _closed_error(call)
        return self._thread

    async def _leave(self, registration: _LoopRegistration) -> None:
        """Let the detached calls finish, close the client, and unregister it from its loop thread."""
        try:
            with suppress(TimeoutError):
                async with time_limit(BootClock(), self._client._core.timeout):
                    for call in self._detached.copy():
                        await call.ended()
            await self._client._core.close()
        finally:
            registration.thread.leave(registration)


class _StandbyLink(_LoopLink):
    """The link of a standby client, which serves the finalizers that run on the main loop thread.

    The garbage collector cannot be kept off that thread. Its finalizers wait for their calls as long as possible,
    because giving up raises an exception in the finalizer, which then skips its remaining calls.
    """

    _thread_name = STANDBY_THREAD_NAME

    def run[Result](self, coroutine: Coroutine[Any, Any, Result], *, is_short: bool = False) -> Result:
        blocked = _main_loop_here()
        if blocked is None:
            return super().run(coroutine, is_short=is_short)
        call, has_ended = self._run_briefly(coroutine, blocked)
        if has_ended:
            return call.result()
        self._withdraw(call, is_submitted=True)
        raise OutcomeUnknown(f"{_ON_LOOP} any longer; the call was cancelled")

    def complete[Result](self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        blocked = _main_loop_here()
        if blocked is None:
            return super().complete(coroutine)
        call, has_ended = self._run_briefly(coroutine, blocked)
        if has_ended:
            return call.result()
        raise self._detach(call)

    def _run_briefly[Result](
        self, coroutine: Coroutine[Any, Any, Result], blocked: LoopThread
    ) -> tuple[BlockingCall[Result], bool]:
        """Submit a call, and wait for as long as the blocked loop can afford. Return it, and whether it has ended."""
        call = BlockingCall(coroutine, self._finish)
        try:
            self._thread_for(call).submit(call)
            if self._closed and call.take_back():
                raise _closed_error(call)
        except BaseException:
            call.discard()
            raise

        spare_s = blocked.time_to_spare(STALL_SHARE * self._client._core.timeout)
        has_ended = call.wait_at_most(spare_s)
        if has_ended:
            blocked.record_progress()
        garbage.collect_later()
        return call, has_ended


def _closed_error(call: BlockingCall[Any]) -> Exception:
    if call.direct is not None and call.direct.may_have_written:
        return OutcomeUnknown("close() was called after the write had been sent")
    return ClientClosed("close() was called on this client")


@dataclass(frozen=True, eq=False)
class _LoopRegistration:
    """Keeps a loop thread running for one client."""

    thread: LoopThread
    link: _LoopLink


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
        self.registrations: set[_LoopRegistration] = set()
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
        self._blocked_since: float | None = None
        """The time since which finalizers have blocked the current iteration of the loop, or None."""

    def start(self) -> None:
        """Start the thread, unless it is running. Raises RuntimeError.

        A finalizer or signal handler may have interrupted an earlier call of this method, which cannot continue until
        it returns. It therefore starts a second thread instead of waiting, and the later of the two ends immediately.
        """
        if self._id is None:
            _alive.add(self)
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

    def time_to_spare(self, seconds_max: float) -> float:
        """Return for how many more seconds a finalizer may block this thread, on which this method runs.

        The time ends `seconds_max` after finalizers began to block this iteration, or in time to renew each lease.
        """
        now = self._clock.now()
        if self._blocked_since is None:
            self._blocked_since = now
            # This callback runs only once the loop is no longer blocked.
            self._loop.call_soon_threadsafe(self._mark_unblocked)

        renewal_deadlines = self._renewal_deadlines()
        until = min([self._blocked_since + seconds_max, *renewal_deadlines])
        return min(max(0.0, until - now), threading.TIMEOUT_MAX)

    def _mark_unblocked(self) -> None:
        self._blocked_since = None

    def _renewal_deadlines(self) -> list[float]:
        """Return the latest time at which the renewal of each copy of a lease should begin, for all clients."""
        deadlines: list[float] = []
        for registration in self.registrations.copy():
            for held in registration.link._client._core.leasing.keeper.held:
                deadlines += [copy.validity.until - copy.ttl * RENEW_AFTER_SHARE for copy in held.copies()]
        return deadlines

    def record_progress(self) -> None:
        """Give finalizers more time after one of their calls has ended, unless they are delaying another call."""
        if not any(registration.link._in_flight for registration in self.registrations.copy()):
            self._blocked_since = self._clock.now()

    def leave(self, registration: _LoopRegistration) -> None:
        """Unregister a client, and stop the background thread if no client is left. This runs on that thread."""
        self.registrations.discard(registration)
        if not self.registrations and not self.is_retired:
            del _shared[self.name]
            self.is_retired = True
        if self.is_retired and not self.registrations:  # `_register` may have added one just before the retirement.
            self._stop.set()

    def leave_soon(self, registration: _LoopRegistration) -> None:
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
                _alive.discard(self)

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


class _ExitLoop(LoopThread):
    """An event loop that the exiting thread runs itself during each call, because no other thread can run any more."""

    def __init__(self) -> None:
        super().__init__(_EXIT_LOOP_NAME)
        self._calls: deque[BlockingCall[Any]] = deque()

    def start(self) -> None:
        _leak(self)  # Nothing runs after the last finalizer, so the clients cannot be closed.

    def submit(self, call: BlockingCall[Any]) -> None:
        if thread_id() != _exiting_thread:
            raise ClientClosed("the interpreter is exiting")
        call.is_alone = False  # The loop could not recall a connection that it has lent.
        self._loop.call_soon(call.begin, self._loop)
        self._calls.append(call)
        if not self.current:  # Otherwise an enclosing call is running the loop, and also runs this call.
            self._run_calls()

    def _run_calls(self) -> None:
        """Run the event loop on this thread until all submitted calls have ended."""
        self._id = thread_id()
        records = list[logs.Handling]()
        try:
            with logs.diverted(records.append):
                while self._calls:
                    self._loop.run_until_complete(self._calls.popleft().ended())
        finally:
            self._id = None

        # A logging handler may call the client, which is possible only now that the loop has stopped.
        for handle in records:
            handle()

    def leave(self, registration: _LoopRegistration) -> None:
        self.registrations.discard(registration)


_shared: dict[str, LoopThread] = {}
"""By name, the loop threads that accept clients. Only a thread itself removes its entry."""
_alive: set[LoopThread] = set()
"""The loop threads that have been started and have not ended, including retired ones."""
_links: Final = weakref.WeakSet[_LoopLink]()
"""The links of all blocking clients, whether they are open or closed."""
_exiting_thread: int | None = None
"""The id of the thread that runs the exit handlers, or None until the interpreter exits."""
_has_threads = True
"""False once the exiting interpreter can run no further thread."""
_leak: Callable[[object], object] = process.retain
"""Keeps an object from being finalized. After the exit handlers, it even outlasts the clearing of the modules."""


def _register(link: _LoopLink, name: str) -> _LoopRegistration:
    """Register a synchronous client with the background event loop thread that all clients share."""
    global _exiting_thread, _has_threads
    _ExitHandler.install()
    while True:
        name = name if _has_threads else _EXIT_LOOP_NAME
        thread = _shared.get(name)
        if thread is None:
            new = LoopThread(name) if _has_threads else _ExitLoop()
            thread = _shared.setdefault(name, new)
            if thread is not new:
                new.discard()

        try:
            thread.start()
        except PythonFinalizationError:  # The SDK was imported too late for its exit handler to run.
            _exiting_thread = thread_id()
            _has_threads = False
            thread.discard()
            continue

        # The check follows the registration, because the thread's last client can leave at any time until then.
        registration = _LoopRegistration(thread, link)
        thread.registrations.add(registration)
        if not thread.is_retired:
            return registration
        thread.leave_soon(registration)


def _main_loop_here() -> LoopThread | None:
    """Return the loop thread on which the caller is running, unless that is the standby thread."""
    return next((thread for thread in _alive.copy() if thread.current and thread.name == THREAD_NAME), None)


def is_loop_thread() -> bool:
    """Return whether the caller is running on a loop thread, where it must not wait for a client's other threads."""
    return any(thread.current for thread in (*_alive.copy(), *_shared.copy().values()))


def is_exiting() -> bool:
    """Return whether the interpreter is exiting and has begun to close the remaining clients."""
    return _exiting_thread is not None


def reopen(client: BaseClient) -> None:
    """Let the blocking client around `client` accept calls again if it was closed. The test kit replaces its core."""
    for link in list(_links):
        if link._client is client and link._closed and not is_exiting():
            link._reset()
            link._closed = False


def _close_all() -> None:
    global _exiting_thread
    _exiting_thread = thread_id()
    for thread in {*_alive.copy(), *_shared.copy().values()}:
        for registration in thread.registrations.copy():
            registration.link.close_at_exit()


def _silence_daemon_threads() -> None:
    """Print no traceback for the threads that are still running at exit, whose calls fail when the clients close."""
    running = threading.enumerate()
    report = threading.excepthook

    def report_others(arguments: threading.ExceptHookArgs) -> None:
        if arguments.thread not in running or not issubclass(arguments.exc_type, OstrakaError):
            report(arguments)

    threading.excepthook = report_others


class _ExitHandler:
    """An exit handler that closes the clients, and does so again when Python frees it after the last exit handler."""

    _is_installed = False

    @classmethod
    def install(cls) -> None:
        """Register the handler, unless this process has it. `multiprocessing` removes it from each forked worker."""
        if not cls._is_installed:
            cls._is_installed = True
            atexit.register(cls())

    def __call__(self) -> None:
        _silence_daemon_threads()
        _close_all()

    def __del__(self) -> None:
        global _has_threads, _leak
        if not is_exiting():
            type(self)._is_installed = False
            return
        _close_all()
        _has_threads = False
        if _links:
            _leak = process.leaker()  # A finalizer could no longer import what this needs.


class _SharedState:
    """Represents this module's variables when the process is forked."""

    def __init__(self) -> None:
        self._pauses: dict[int, ForkPause] = {}
        """For each thread that is forking, its pause of the loop threads."""

    def before_fork(self) -> None:
        """Pause the loop threads, except the one that is forking."""
        process.check_fork()  # After a fork in C code, `_alive` still has the threads of the parent.
        pause = ForkPause()
        self._pauses[thread_id()] = pause
        pause.begin(thread._loop for thread in _alive.copy() if not thread.current)

    def after_fork_in_parent(self) -> None:
        """Let the loop threads continue."""
        pause = self._pauses.pop(thread_id(), None)
        if pause is not None:
            pause.end()

    def _restart_in_child(self) -> None:
        global _alive, _shared
        self._pauses = {}
        process.retain(_alive, _shared)
        _alive = set()
        _shared = {}


_shared_state: Final = _SharedState()
process.restart_after_fork(_shared_state)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_shared_state.before_fork, after_in_parent=_shared_state.after_fork_in_parent)
_ExitHandler.install()
