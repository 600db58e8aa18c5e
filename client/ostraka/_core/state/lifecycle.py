"""Starts, retries and ends everything that keeps running in a client: caches, subscriptions and registrations.

Such an object supplies one *attempt*, a coroutine that sets it up and then follows the cluster until an error occurs.
Its `LifeCycle` repeats that attempt in one task:

    start -> attempt -> error -> log, pause -> attempt -> ... -> release

Rule 1. A start in the foreground makes one attempt, and raises its error. A start in the background raises nothing,
and treats a failure like any later one.
Rule 2. Only `stop`, the end of the client or its event loop, or the object's own decision ends the attempts.
Rule 3. A fault is logged when it begins, when its kind changes, and when it has ended.
Rule 4. `stop` sends no request and waits for nothing, so it works during an outage and on any thread.
Rule 5. The task stays in the process that has started it. `stop` in a forked process does not affect the parent.
Rule 6. The task is outside the lock's block or the transaction in which the object was created, because it outlives it.
"""

import asyncio
import logging
import weakref
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from math import inf
from typing import Any, Final

from ostraka._core.calls.caller import ClusterCaller
from ostraka._core.calls.failover import LONG_OVERDUE_S
from ostraka._core.calls.pacing import pacer_for
from ostraka._core.calls.watching import WatchSource
from ostraka._core.scopes import callback_context
from ostraka._protocol.feed.feed import Feed
from ostraka._protocol.feed.ordered import feed_class
from ostraka._util import process
from ostraka._util.background import Background, ignore_outcome, shielded
from ostraka._util.clock import Clock
from ostraka._util.waiting import Backoff
from ostraka.errors import (
    ClientClosed,
    Compacted,
    FutureRevision,
    OstrakaError,
    OutcomeUnknown,
    PermissionDenied,
    Retryable,
    Unauthenticated,
)
from ostraka.v1.watch_pb2 import WatchRequest

PAUSE_S: Final = 1.0
"""The time between two attempts."""
DENIED_PAUSE_S: Final = 5.0
"""The time to which that pause grows during a denial, because each attempt adds a line to the audit log."""

DENIALS: Final = Unauthenticated, PermissionDenied
OUTAGES: Final = Retryable, OutcomeUnknown

_logger: Final = logging.getLogger("ostraka")


def usual_pause_s(error: OstrakaError | None, failures: int) -> float:
    """Return the pause after an attempt. `failures` counts the errors since the object was last healthy."""
    if isinstance(error, DENIALS):
        return Backoff(PAUSE_S, DENIED_PAUSE_S).pause_s(failures)

    # After a compaction, the cluster is healthy, and the next attempt starts from a new position.
    has_only_lost_its_position = isinstance(error, Compacted | FutureRevision) and failures == 1
    return 0.0 if has_only_lost_its_position else PAUSE_S


class Watching:
    """The state that the watches, caches, subscriptions and registrations of one core share."""

    def __init__(self, caller: ClusterCaller, clock: Clock, credential: Callable[[], object] = lambda: None) -> None:
        self.caller = caller
        self.clock = clock
        self.credential = credential
        """Returns a value that changes when the client's token or certificate does."""
        self.is_redirected = False
        """Whether the test kit has pointed the core at a test cluster."""
        self._has_outlived_loop = False
        """Whether the core's event loop has ended although the client was not closed."""
        self.silent_since = -inf
        """The time at which the latest first wait of a cache began that has ended without any response."""
        self.background = Background(callback_context)
        """The tasks that send requests. They end when the client is closed."""
        self.callbacks = Background(callback_context)
        """The tasks that run the user's functions. Nothing waits for them, because a function may close the client."""
        self.successor: Watching | None = None
        """The object that has replaced this one in a forked process, or while the client visits another cluster."""
        self.subscriptions = weakref.WeakSet[Any]()
        """The subscriptions of a blocking client, which follow it to another cluster (`visits.py`)."""
        self.running: dict[LifeCycle, None] = {}
        """The caches, subscriptions and registrations that have begun and not ended."""

    @property
    def is_on_other_loop(self) -> bool:
        """Whether this object has been used on an event loop, and the caller is running on another one."""
        return self.caller.loop is not None and asyncio._get_running_loop() not in (None, self.caller.loop)

    @property
    def is_left_behind(self) -> bool:
        """Whether the client is open, but its event loop has ended, or has stopped while the caller runs another."""
        loop = self.caller.loop
        if loop is None or self.caller.is_closed:
            return self._has_outlived_loop
        return loop.is_closed() or (self.is_on_other_loop and not loop.is_running())

    def note_end_of_loop(self) -> None:
        """Record that the event loop has ended. Call this before its connections are closed."""
        if not self.caller.is_closed:
            self._has_outlived_loop = True

    def pass_to(self, successor: Watching) -> None:
        """Let the caches and queues that use this object continue with `successor`."""
        successor.successor = None
        self.successor = successor

    def stop_all(self) -> None:
        """End everything that keeps running, because the connections have been closed. Any thread may call this."""
        for life in self.running.copy():
            life.stop()

    def call_on_loop(self, function: Callable[[], None]) -> None:
        """Call a function now, or soon if this object belongs to another event loop, unless that has been closed."""
        loop = self.caller.loop
        if loop is None or not self.is_on_other_loop:
            function()
            return
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(function)

    def feed(
        self,
        request: WatchRequest,
        timeout: float,
        name: str,
        on_interrupted: Callable[[], None] = lambda: None,
        check_s: float = LONG_OVERDUE_S,
        *,
        is_cache: bool = False,
    ) -> Feed:
        """Create the feed of a watch. Raises ValueError."""
        source = WatchSource(self.caller, self.clock, timeout, name, on_interrupted, check_s)
        pacer = pacer_for(lambda: self.caller, self.clock, timeout) if request.initial else None
        return feed_class(request, is_cache=is_cache)(request, source, self.background, self.clock, pacer)


class LifeCycle:
    """Runs the attempts of one object on one core. Call its methods on that core's loop, unless they say otherwise."""

    def __init__(
        self,
        name: str,
        watching: Watching,
        attempt: Callable[[], Awaitable[None]],
        *,
        prepare_retry: Callable[[OstrakaError], bool] = lambda error: True,
        pause_s: Callable[[OstrakaError | None, int], float] = usual_pause_s,
        release: Callable[[], None] = lambda: None,
        warns_after_fork: bool = False,
    ) -> None:
        """Create a life cycle that has not begun.

        Args:
            name: Describes the object in log messages.
            watching: The state of the core.
            attempt: Sets the object up, calls `mark_started` and `mark_healthy`, and follows the cluster. It is
                repeated if it returns or raises an OstrakaError.
            prepare_retry: Called with the error of an attempt. If it returns False, the object ends with that error.
            pause_s: Replaces `usual_pause_s`. Its error is None if the attempt has returned.
            release: Called once when the object has ended, for whatever reason.
            warns_after_fork: Whether a forked process is warned that the object has stayed in its parent.
        """
        self.name = name
        self.warns_after_fork = warns_after_fork
        self.resume_in_child: Callable[[], Callable[[], None] | None] = lambda: None
        """A weak reference to the function that continues the object in a forked process, if it does continue."""
        self.has_started = False
        """Whether an attempt has ever set the object up."""
        self.began_at = inf
        """The time at which the attempts have begun."""
        self.has_ended = False
        self.error: Exception | None = None
        """The error that has ended the object, if any."""
        self._watching = watching
        self._attempt = attempt
        self._prepare_retry = prepare_retry
        self._pause_s = pause_s
        self._release = release
        self._is_released = False
        self._task: asyncio.Task[Exception] | None = None
        self._first_attempt: asyncio.Future[None] | None = None
        """The future outcome of a start in the foreground, or None if no such start is in progress."""
        self._pause: asyncio.Future[None] | None = None
        """Ends the current pause early."""
        self._failures = 0
        """The number of failed attempts since the object was last healthy."""
        self._logged_fault = ""
        """The kind of the current fault, which is not logged again."""
        self._waiting: dict[asyncio.Event, None] = {}
        """The events by which `notify` wakes the calls of `wait_until`."""

    @property
    def has_begun(self) -> bool:
        """Whether the attempts have begun. It is false again after a start in the foreground has failed."""
        return self._task is not None

    @property
    def _is_starting_in_foreground(self) -> bool:
        return self._first_attempt is not None

    # -- starting

    def start_in_background(self) -> None:
        """Begin the attempts, unless they have begun or ended."""
        if self._task is None and not self.has_ended:
            self._watching.caller.bind_loop()
            self._watching.running[self] = None
            self.began_at = self._watching.clock.now()
            self._task = self._watching.background.start(self._run())
            self._task.add_done_callback(self._on_task_done, context=self._task.get_context())

    async def start(self) -> None:
        """Wait until the object has started or ended. If the first attempt fails, raise its error, and make no other.

        Concurrent callers share that attempt, which continues if they are cancelled. A failed start can be repeated.
        """
        if self._task is None and not self.has_ended:
            self.start_in_background()
            self._first_attempt = asyncio.get_running_loop().create_future()
            ignore_outcome(self._first_attempt)
        if self._first_attempt is not None:
            await shielded(self._first_attempt)

    def mark_started(self) -> None:
        """Record that the object is set up, which completes its start."""
        self.has_started = True
        self._settle_start(None)
        self.notify()

    def mark_healthy(self, *, logs: bool = True) -> None:
        """Record that the object works completely, so that any fault has ended. `logs` reports the recovery."""
        if self._failures and logs:
            _logger.warning("%s has recovered", self.name)
        self._failures = 0
        self._logged_fault = ""

    def _settle_start(self, error: Exception | None) -> None:
        """Resume the callers of `start`, if there are any. They raise `error` unless it is None."""
        outcome = self._first_attempt
        self._first_attempt = None
        if outcome is None:
            return
        if error is None:
            outcome.set_result(None)
        else:
            outcome.set_exception(error)

    # -- retrying

    def retry_now(self) -> None:
        """End the pause before the next attempt, if there is one. Any thread may call this."""
        self._call_on_loop(self._end_pause)

    def _end_pause(self) -> None:
        if self._pause is not None and not self._pause.done():
            self._pause.set_result(None)

    async def _run(self) -> Exception:
        """Repeat the attempts, and return the error that ends them, which `_on_task_done` reports."""
        try:
            while True:
                error = await self._make_attempt()
                await self._pause_for(self._pause_s(error, self._failures))
        except Exception as final:
            return final

    async def _make_attempt(self) -> OstrakaError | None:
        """Return the error of one attempt if the object continues, and raise it otherwise."""
        try:
            await self._attempt()
        except OstrakaError as error:
            is_final = isinstance(error, ClientClosed) or self._is_starting_in_foreground
            if is_final or not self._prepare_retry(error):
                raise
            self._record_failure(error)
            return error.again()  # The original's traceback would keep the attempt's data alive during the pause.
        return None

    def _record_failure(self, error: OstrakaError) -> None:
        self._failures += 1
        self.notify()

        # The errors of one outage vary, for example between "no leader" and "connection lost".
        fault = "outage" if isinstance(error, OUTAGES) else error.what
        if fault == self._logged_fault:
            return
        self._logged_fault = fault

        if isinstance(error, DENIALS):
            problem = "was denied, and keeps trying until access is restored"
        elif self.has_started:
            problem = "was interrupted, and keeps trying"
        else:
            problem = "could not start, and keeps trying"
        why = error.why.removeprefix(f"{self.name} was denied: ")  # A feed names its owner in a denial.
        _logger.warning("%s %s: %s: %s", self.name, problem, error.what, why)

    async def _pause_for(self, seconds: float) -> None:
        if seconds:
            self._pause = asyncio.get_running_loop().create_future()
            await self._watching.caller.pause(self._watching.clock.now() + seconds, self._pause)
        self._watching.caller.check_open()

    # -- ending

    def stop(self) -> None:
        """End the object, and withdraw its requests. Any thread or signal handler may call this, and call it again."""
        self.has_ended = True
        self._call_on_loop(self._finish)

    def _on_task_done(self, task: asyncio.Task[Exception]) -> None:
        error = None if task.cancelled() else task.result()

        # A failed start in the foreground does not end the object, because its caller may try again.
        if error is not None and self._is_starting_in_foreground and not self.has_ended:
            self._task = None
            self._watching.running.pop(self, None)
            self._settle_start(error)
            return

        if error is not None and not isinstance(error, OstrakaError):
            _logger.error("%s has ended with an unexpected error", self.name, exc_info=error)
        self.error = error
        self.has_ended = True
        self._finish()

    def _finish(self) -> None:
        if self._is_released:
            return
        self._is_released = True
        self._watching.running.pop(self, None)
        self._release()

        if self._task is not None:
            self._task.cancel()
        self._settle_start(None)
        self.notify()

    def _call_on_loop(self, function: Callable[[], None]) -> None:
        process.check_fork()
        caller = self._watching.caller
        if caller.is_inherited:  # The loop and its tasks belong to the parent of this process.
            return

        loop = caller.loop
        with suppress(RuntimeError):  # Nothing can be cancelled or woken on a closed loop.
            if loop is None or loop.is_closed() or loop is asyncio._get_running_loop():
                function()
            else:
                loop.call_soon_threadsafe(function)

    # -- waiting for the object

    async def wait_until(self, condition: Callable[[], bool], deadline: float = inf) -> bool:
        """Wait until a condition is true, which is checked after each `notify`. Return False at the deadline."""
        clock = self._watching.clock
        changed = asyncio.Event()
        timer = None if deadline == inf else clock.call_at(deadline, changed.set)
        self._waiting[changed] = None
        try:
            while not condition():
                if clock.now() >= deadline:
                    return False
                changed.clear()
                await changed.wait()
            return True
        finally:
            if timer is not None:
                timer.cancel()
            del self._waiting[changed]

    def notify(self) -> None:
        """Make `wait_until` check its conditions again. The start, each failure and the end do that too."""
        for changed in self._waiting:
            changed.set()


def continue_in_child(inherited: Sequence[LifeCycle], caller: ClusterCaller) -> None:
    """Resume the objects of the parent of this process, or warn of them. The client's first call does this."""
    _warn_of_those_left_behind(inherited)

    def resume_all() -> None:
        for life in inherited:
            resume = life.resume_in_child()
            if resume is not None and not caller.is_closed:
                resume()

    asyncio.get_running_loop().call_soon(resume_all)  # The first call may itself be the start of such an object.


def _warn_of_those_left_behind(inherited: Iterable[LifeCycle]) -> None:
    """Log one warning for the subscriptions of the parent of this process, unless this process has closed them."""
    names = [life.name for life in inherited if life.warns_after_fork and not life.has_ended]
    if names:
        _logger.warning(
            "this process was forked, and the on_change callbacks of its parent are not called here (%.300s): "
            "subscribe after the fork, for example in gunicorn's post_worker_init hook or in Celery's "
            "worker_process_init signal; `ostraka docs processes` shows how",
            ", ".join(names),
        )
