"""Injectable clocks. The SDK and the server read the time and sleep only through these interfaces.

In production, time comes from `BootClock`, which keeps counting while the machine is suspended. `time.monotonic` and
`loop.time` stop during a suspend, so a client that used them could consider an expired lease valid. In the simulator,
each process has its own clock, which can drift, jump and stop.

An application's tests may replace `time.monotonic`, as freezegun does, which stops the timers of asyncio. The nodes
keep running in real time, so `BootClock` and its timers do too.
"""

import asyncio
import os
import selectors
import sys
import threading
import time
import types
from collections.abc import AsyncIterator, Callable, Generator
from contextlib import asynccontextmanager, suppress
from functools import partial
from math import inf
from typing import Any, Final, Protocol

from ostraka._util import thread_signals

__all__ = [
    "THREAD_TIMER_S_MAX",
    "TICK_S",
    "BootClock",
    "BootClockLoop",
    "Clock",
    "Interrupt",
    "SystemWallClock",
    "Timer",
    "WallClock",
    "block_thread",
    "cpu_clock_of",
    "cpu_seconds",
    "interruptible",
    "next_turn",
    "thread_cpu_seconds",
    "time_limit",
]

TICK_S: Final = 0.001
"""The resolution of uvloop's timers. A timer below half a tick fires immediately, so waiting with one would
busy-loop."""
THREAD_TIMER_S_MAX: Final = 60.0
"""The longest wait of a `_ThreadTimer`. It bounds the time for which that thread can outlive its event loop."""


class Timer(Protocol):
    """A handle for a callback that was scheduled with `Clock.call_at`."""

    def cancel(self) -> None:
        """Cancel the callback. This has no effect if the callback has already run."""


class Clock(Protocol):
    """The monotonic clock of one process. It counts seconds from an arbitrary origin and never goes backwards."""

    def now(self) -> float:
        """Return the number of seconds since the clock's origin."""

    def call_at(self, when: float, callback: Callable[[], object]) -> Timer:
        """Schedule `callback` on the running event loop for when `now() >= when`. Return a timer that can cancel it."""

    async def sleep(self, seconds: float) -> None:
        """Wait for `seconds`. If `seconds` is zero or negative, only let other tasks run before returning."""


class WallClock(Protocol):
    """The calendar time. It can jump in either direction, so use it for timestamps and never to measure durations."""

    def unix_ms(self) -> int:
        """Return the number of milliseconds since the Unix epoch."""


@types.coroutine
def next_turn() -> Generator[None]:
    """Yield to the event loop for one iteration, so that all ready tasks run. No time needs to pass."""
    yield


class Interrupt:
    """An `async with` block that can be ended early, without an exception. `interruptible` creates one.

    Unlike `asyncio.timeout`, it follows an injected clock, and another thread can end it.
    """

    def __init__(self, clock: Clock | None, deadline: float) -> None:
        self.has_fired = False
        """Whether the block was interrupted."""
        self._clock = clock
        self._deadline = deadline
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()
        self._timer: Timer | None = None
        self._task: asyncio.Task[Any] | None = None
        """The task that is running the block, or None outside the block."""
        self._earlier_cancellations = 0

    async def __aenter__(self) -> Interrupt:
        self._task = asyncio.current_task()
        assert self._task is not None
        self._earlier_cancellations = self._task.cancelling()
        if self._clock is not None and self._deadline < inf:
            self._timer = self._clock.call_at(self._deadline, self.fire)
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: object, traceback: object) -> bool:
        task = self._task
        timer = self._timer
        self._task = None
        self._timer = None
        assert task is not None
        if timer is not None:
            timer.cancel()

        if not self.has_fired:
            return False

        # Only this block's own cancellation is suppressed. One from elsewhere must still end the task.
        remaining_cancellations = task.uncancel()
        return remaining_cancellations <= self._earlier_cancellations and kind is asyncio.CancelledError

    def fire(self) -> None:
        """Interrupt the block if it is still running. Call this on the block's event loop."""
        if self._task is not None:
            # The block itself may be the caller, and end without another await. An immediate cancellation would then
            # hit the code after the block.
            self._loop.call_soon(self._cancel)

    def _cancel(self) -> None:
        if self._task is not None and not self.has_fired:
            self.has_fired = True
            self._task.cancel()

    def fire_threadsafe(self) -> None:
        """Interrupt the block from any thread or signal handler, unless it belongs to the parent of this process."""
        if self._pid == os.getpid():
            with suppress(RuntimeError):  # The loop has been closed.
                self._loop.call_soon_threadsafe(self._cancel)


def interruptible(clock: Clock | None = None, deadline: float = inf) -> Interrupt:
    """Run an `async with` block that is cancelled when its `Interrupt` fires, or when `clock` reaches `deadline`.

    Execution then continues after the block. `time_limit` raises TimeoutError instead.
    """
    return Interrupt(clock, deadline)


@asynccontextmanager
async def time_limit(clock: Clock, seconds: float) -> AsyncIterator[None]:
    """Cancel an `async with` block after `seconds` on `clock`, and raise TimeoutError, as `asyncio.timeout` does."""
    async with interruptible(clock, clock.now() + seconds):
        yield
        return
    raise TimeoutError  # Only an interruption skips the `return`.


class BootClock:
    """The production `Clock`, which keeps counting while the machine is suspended.

    It reads CLOCK_BOOTTIME on Linux, CLOCK_MONOTONIC on macOS, and the performance counter on Windows.
    """

    def __init__(self) -> None:
        self._read: Callable[[], float]
        if sys.platform != "win32" and hasattr(time, "clock_gettime"):
            self._read = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
        else:
            # freezegun replaces `time.perf_counter`, but keeps the original in its own module.
            self._read = getattr(sys.modules.get("freezegun.api"), "real_perf_counter", time.perf_counter)

    def now(self) -> float:
        return self._read()

    def call_at(self, when: float, callback: Callable[[], object]) -> Timer:
        return _Alarm(self, when, callback)

    async def sleep(self, seconds: float) -> None:
        woken = asyncio.Event()
        alarm = self.call_at(self.now() + seconds, woken.set)
        try:
            await woken.wait()
        finally:
            alarm.cancel()


class BootClockLoop(asyncio.SelectorEventLoop):
    """An event loop whose timers follow `BootClock`, even if `time.monotonic` has been replaced."""

    def __init__(self, selector: selectors.BaseSelector) -> None:
        super().__init__(selector)
        vars(self)["time"] = BootClock()._read  # This overrides the method `time` without the cost of a Python call.


class _ThreadTimer:
    """Schedules a callback on an event loop after a delay, which a thread measures in real time."""

    def __init__(self, loop: asyncio.AbstractEventLoop, seconds: float, callback: Callable[[], object]) -> None:
        def expire() -> None:
            with suppress(RuntimeError):  # The loop has been closed.
                loop.call_soon_threadsafe(callback)

        self._timer = threading.Timer(min(seconds, THREAD_TIMER_S_MAX), expire)
        thread_signals.daemon_thread(self._timer.run, "ostraka-timer").start()

    def cancel(self) -> None:
        self._timer.cancel()


class _Alarm:
    """A timer that never fires early, unlike the event loop's own timers, which in uvloop can be up to 1 ms early.

    The alarm drops its callback and the loop's timer once it has fired or is cancelled. Otherwise each would form a
    reference cycle with it, and would stay in memory until the garbage collector runs.
    """

    __slots__ = ("_callback", "_clock", "_loop", "_timer", "_when")

    def __init__(self, clock: BootClock, when: float, callback: Callable[[], object]) -> None:
        self._clock = clock
        self._when = when
        self._callback = callback
        self._loop = asyncio.get_running_loop()
        self._timer: Timer | None
        self._set(max(0.0, when - clock.now()))

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._callback = _nothing

    def _set(self, seconds: float) -> None:
        # If the application has replaced `time.monotonic`, the timers of an ordinary loop may never fire.
        if type(time.monotonic) is types.BuiltinFunctionType or isinstance(self._loop, BootClockLoop):
            self._timer = self._loop.call_later(seconds, self._fire)
        else:
            self._timer = _ThreadTimer(self._loop, seconds, self._fire)

    def _fire(self) -> None:
        left = self._when - self._clock.now()
        if left > 0:
            self._set(max(left, TICK_S))
        else:
            self._timer = None
            callback, self._callback = self._callback, _nothing
            callback()


def _nothing() -> None:
    pass


def cpu_seconds() -> float:
    """Return the CPU time that this process has used, in seconds."""
    return time.process_time()


def thread_cpu_seconds() -> float:
    """Return the CPU time that the calling thread has used, in seconds."""
    return time.thread_time()


def cpu_clock_of(thread: threading.Thread) -> Callable[[], float]:
    """Return a function that reads a running thread's CPU time from any thread, or 0 where that is unsupported."""
    if sys.platform != "linux" or thread.ident is None:
        return lambda: 0.0
    clock = time.pthread_getcpuclockid(thread.ident)

    def read() -> float:
        try:
            return time.clock_gettime(clock)
        except OSError:  # The thread has ended.
            return 0.0

    return read


def block_thread(seconds: float) -> None:
    """Suspend the calling thread in real time. It must be a worker thread, without an event loop."""
    time.sleep(seconds)


class SystemWallClock:
    """The production `WallClock`, which reads the operating system's time."""

    def unix_ms(self) -> int:
        return time.time_ns() // 1_000_000
