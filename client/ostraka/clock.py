"""Injectable clocks. The SDK and the server read the time and sleep only through these interfaces.

In production, time comes from `BootClock`, which keeps counting while the machine is suspended. `time.monotonic` and
`loop.time` stop during a suspend, so a client that used them could consider an expired lease valid. In the simulator,
each process has its own clock, which can drift, jump and stop.
"""

from __future__ import annotations

import asyncio
import sys
import time
import types
from collections.abc import AsyncIterator, Callable, Generator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, Protocol

TICK_S: Final = 0.001
"""The resolution of uvloop's timers. A timer below half a tick fires immediately, so waiting with one would
busy-loop."""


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


@asynccontextmanager
async def time_limit(clock: Clock, seconds: float) -> AsyncIterator[None]:
    """Cancel an `async with` block after `seconds` on `clock`, and raise TimeoutError, as `asyncio.timeout` does."""
    async with asyncio.timeout(None) as limit:
        timer = clock.call_at(clock.now() + seconds, lambda: limit.reschedule(0.0))
        try:
            yield
        finally:
            timer.cancel()


class BootClock:
    """The production `Clock`, which keeps counting while the machine is suspended.

    It reads CLOCK_BOOTTIME on Linux, CLOCK_MONOTONIC on macOS, and the performance counter on Windows.
    """

    def __init__(self) -> None:
        self._read: Callable[[], float] = time.perf_counter
        if sys.platform != "win32" and hasattr(time, "clock_gettime"):
            self._read = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))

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


class _Alarm:
    """A timer that never fires early, unlike the event loop's own timers, which in uvloop can be up to 1 ms early.

    The alarm drops its callback after calling it or being cancelled. Otherwise the owner of the alarm would form a
    reference cycle with it, and would stay in memory until the garbage collector runs.
    """

    __slots__ = ("_callback", "_clock", "_loop", "_timer", "_when")

    def __init__(self, clock: BootClock, when: float, callback: Callable[[], object]) -> None:
        self._clock = clock
        self._when = when
        self._callback = callback
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(max(0.0, when - clock.now()), self._fire)

    def cancel(self) -> None:
        self._timer.cancel()
        self._callback = _nothing

    def _fire(self) -> None:
        left = self._when - self._clock.now()
        if left > 0:
            self._timer = self._loop.call_later(max(left, TICK_S), self._fire)
        else:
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


def block_thread(seconds: float) -> None:
    """Suspend the calling thread in real time. It must be a worker thread, without an event loop."""
    time.sleep(seconds)


class SystemWallClock:
    """The production `WallClock`, which reads the operating system's time."""

    def unix_ms(self) -> int:
        return time.time_ns() // 1_000_000
