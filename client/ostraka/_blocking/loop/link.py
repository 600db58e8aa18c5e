"""Runs the calls of one synchronous client, on the caller's thread or on the background event loop."""

import logging
from collections.abc import Coroutine, Iterable
from contextlib import suppress
from typing import Any, Final

from ostraka._blocking.call import BlockingCall
from ostraka._blocking.loop.shutdown import EXIT_LOOP_NAME, ExitLoop, shutdown
from ostraka._blocking.loop.thread import THREAD_NAME, LoopThread, Registration, threads
from ostraka._blocking.waiting import uses_gevent
from ostraka._core.calls.direct import DirectCall
from ostraka._core.leases.held import HeldLease
from ostraka._core.state.base import BaseClient
from ostraka._util import process, uwsgi_master
from ostraka._util.clock import BootClock, time_limit
from ostraka.errors import ClientClosed, OutcomeUnknown

ON_LOOP: Final = "the call comes from a finalizer or callback on the client's background thread, which cannot wait"
_logger: Final = logging.getLogger("ostraka")


class LoopBlocked(RuntimeError):
    """A call was not made, because its thread is running the event loop for which it would have to wait."""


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


class LoopLink(process.Local):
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
        shutdown.links.add(self)

    def _restart_in_child(self) -> None:
        process.retain(self._in_flight, self._unattended)
        self._reset()

    def _reset(self) -> None:
        self._thread: LoopThread | None = None
        self._registration: _WriteOnce[Registration | None] = _WriteOnce()
        """The client's registration with its loop thread, or None if it was closed before its first call."""
        self._closer: _WriteOnce[object] = _WriteOnce()
        """A token of the one call of `start_closing` that closes the client."""
        self._detached: set[BlockingCall[Any]] = set()
        """The calls that continue although their callers could not wait for them."""
        self._in_flight: set[BlockingCall[Any]] = set()
        """The short calls that have not ended, and the interrupted calls that have not been cancelled yet."""
        self._unattended: dict[BlockingCall[Any], None] = {}
        """The interrupted calls whose withdrawal was interrupted as well. The next call withdraws them."""

    @property
    def has_calls_in_flight(self) -> bool:
        """Whether a thread is waiting for a short call."""
        return bool(self._in_flight)

    @property
    def held_leases(self) -> Iterable[HeldLease]:
        """The leases that the client renews."""
        return self._client._core.leasing.keeper.held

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
                raise closed_error(call)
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
        return self._thread_name == THREAD_NAME and not self._closed and threads.main_here() is not None

    def _detach(self, call: BlockingCall[Any]) -> OutcomeUnknown:
        """Let a submitted call continue without its caller, and return the exception for that caller."""
        assert self._thread is not None
        self._detached.add(call)
        self._thread.submit(BlockingCall(self._log_detached_failure(call)))
        return OutcomeUnknown(f"{ON_LOOP}; it continues in the background, and a failure will be logged")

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
        if self._was_closed_by_exit and shutdown.is_exiting_here():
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
            raise LoopBlocked(f"{ON_LOOP}, so it would deadlock: make the call from another thread")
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
            raise closed_error(call)
        return self._thread

    async def _leave(self, registration: Registration) -> None:
        """Let the detached calls finish, close the client, and unregister it from its loop thread."""
        try:
            with suppress(TimeoutError):
                async with time_limit(BootClock(), self._client._core.timeout):
                    for call in self._detached.copy():
                        await call.ended()
            await self._client._core.close()
        finally:
            registration.thread.leave(registration)


def closed_error(call: BlockingCall[Any]) -> Exception:
    """Return the error for a call whose client has been closed."""
    if call.direct is not None and call.direct.may_have_written:
        return OutcomeUnknown("close() was called after the write had been sent")
    return ClientClosed("close() was called on this client")


def _register(link: LoopLink, name: str) -> Registration:
    """Register a synchronous client with the background event loop thread that all clients share."""
    shutdown.install_handler()
    while True:
        if shutdown.can_run_threads:
            thread = threads.named(name, LoopThread)
        else:
            thread = threads.named(EXIT_LOOP_NAME, ExitLoop)

        try:
            thread.start()
        except PythonFinalizationError:
            shutdown.begin_without_handler()
            thread.discard()
            continue

        # The check follows the registration, because the thread's last client can leave at any time until then.
        registration = Registration(thread, link)
        thread.registrations.add(registration)
        if not thread.is_retired:
            return registration
        thread.leave_soon(registration)


def reopen(client: BaseClient) -> None:
    """Let the blocking client around `client` accept calls again if it was closed. The test kit replaces its core."""
    for link in list(shutdown.links):
        if isinstance(link, LoopLink) and link._client is client and link._closed and not shutdown.has_begun:
            link._reset()
            link._closed = False
