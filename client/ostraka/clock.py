"""Time, injected: nothing in the SDK or the server reads a clock or sleeps in any other way.

In production a second is a second of CLOCK_BOOTTIME, which also counts while the machine is suspended
(`time.monotonic` and `loop.time` stop then, and a lease measured by them would be believed too long). In the
simulator every process has a clock of its own that can drift, jump and stop.
"""

from __future__ import annotations

import asyncio
import time
import types
from collections.abc import Callable, Generator
from typing import Final, Protocol

TICK_S: Final = 0.001
"""uvloop counts time in these. A timer of less than half of one fires at once: to wait with such would be to spin."""


class Timer(Protocol):
    """A call that is yet to come."""

    def cancel(self) -> None:
        """Cancel the call. Harmless once it has happened."""


class Clock(Protocol):
    """One process's time, in seconds from an arbitrary origin; never goes back."""

    def now(self) -> float:
        """Seconds since the clock's origin."""

    def call_at(self, when: float, callback: Callable[[], object]) -> Timer:
        """Call `callback` on the running loop once `now() >= when`."""

    async def sleep(self, seconds: float) -> None:
        """Return after so many seconds; at once, but not before other tasks ran, for zero or less."""


class WallClock(Protocol):
    """What people's clocks show. It may jump and go back: it tells when something was, never for how long."""

    def unix_ms(self) -> int:
        """Milliseconds since 1970."""


@types.coroutine
def next_turn() -> Generator[None]:
    """Let everything run that is ready; no time need pass."""
    yield


class BootClock:
    """CLOCK_BOOTTIME where there is one (Linux), else the monotonic clock."""

    def __init__(self) -> None:
        self._id: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

    def now(self) -> float:
        return time.clock_gettime(self._id)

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
    """Rings when the time has come. The loop's own timers may fire before: uvloop's by up to a millisecond.

    It lets go of its callback once that is called or cancelled. Whoever keeps the alarm would else be in a cycle with
    it, and stay in memory with all that it holds until the collector runs."""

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
    """Processor time that this process has used so far."""
    return time.process_time()


class SystemWallClock:
    """This machine's."""

    def unix_ms(self) -> int:
        return time.time_ns() // 1_000_000
