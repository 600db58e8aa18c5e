"""The fake clocks of all tests outside the simulator.

Prefer `VirtualClock`, with the decorator `virtual_time`. Use `ManualClock` in a synchronous test, or if the event
loop also serves real sockets or threads.
"""

import asyncio
import inspect
import selectors
from collections.abc import Callable
from functools import partial, wraps
from types import SimpleNamespace
from typing import Any

from ostraka._util.clock import BootClock, Timer, next_turn
from tests.livelock import IterationCounter

ITERATIONS_MAX = 200_000
"""More iterations of the event loop than any test needs at one point in time."""
EPOCH_MS = 1_700_000_000_000

has_eager_tasks = False
"""Whether the loops start the SDK's coroutines eagerly, unless it forbids that. pytest's `--eager-tasks` sets this."""


class _Selector(selectors.DefaultSelector):
    """A selector that advances the time instead of blocking."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0
        self._iterations = IterationCounter(ITERATIONS_MAX)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            raise AssertionError("every task waits and no timer is set: the test would hang")
        self.now += max(0.0, timeout)
        self._iterations.count(self.now)
        return super().select(0)


def _eager_for_the_sdk(loop, coroutine, **options):
    """A task factory. The tests and the nodes that share the loop keep their usual order."""
    frame = getattr(coroutine, "cr_frame", None)
    if frame is not None and frame.f_globals["__name__"].startswith("ostraka."):
        options.setdefault("eager_start", True)
    return asyncio.Task(coroutine, loop=loop, **options)


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self, selector: _Selector) -> None:
        self._virtual = selector
        super().__init__(selector)
        if has_eager_tasks:
            self.set_task_factory(_eager_for_the_sdk)

    def time(self) -> float:
        return self._virtual.now


class VirtualClock:
    """An `ostraka._util.clock.Clock` that starts at 0 and jumps to the next timer whenever every task is waiting."""

    def __init__(self, selector: _Selector, loop: asyncio.AbstractEventLoop) -> None:
        self._selector = selector
        self._loop = loop

    def now(self) -> float:
        return self._selector.now

    def call_at(self, when: float, callback: Callable[[], object]) -> Timer:
        # Like that of the real clock, a timer that has fired drops its callback, and so forms no reference cycle.
        pending = [callback]
        return self._loop.call_at(when, lambda: pending.pop()())

    async def sleep(self, seconds: float) -> None:
        woken = self._loop.create_future()

        def wake() -> None:
            if not woken.cancelled():
                woken.set_result(None)

        self._loop.call_at(self.now() + max(0.0, seconds), wake)
        await woken


async def turns(count: int = 10) -> None:
    """Let the other tasks run for `count` iterations of the event loop, without advancing the time."""
    for _ in range(count):
        await next_turn()


def virtual_runner() -> tuple[asyncio.Runner, VirtualClock]:
    """Return a runner whose event loop uses virtual time, and its clock. The caller closes the runner."""
    selector = _Selector()
    loop = _Loop(selector)
    return asyncio.Runner(loop_factory=lambda: loop), VirtualClock(selector, loop)


def virtual_time(test: Callable[..., Any]) -> Callable[..., None]:
    """Run an async test in virtual time. Its first parameter is the clock, and pytest supplies the others."""

    @wraps(test)
    def run(**arguments: Any) -> None:
        runner, clock = virtual_runner()
        with runner:
            runner.run(test(clock, **arguments))

    # pytest would otherwise look for a fixture with the name of the first parameter.
    run.__dict__["__signature__"] = inspect.signature(partial(test, None))
    return run


class ManualClock:
    """An `ostraka._util.clock.Clock` whose timers run only when the test calls `advance` or `run_timers`."""

    def __init__(self, start: float | Callable[[], float] = 100.0) -> None:
        """Start at the time `start`. If it is a function, the clock also follows the time that it returns."""
        self._source = start if callable(start) else lambda: 0.0
        self._offset = 0.0 if callable(start) else start
        self._forced: float | None = None
        """The time that the clock shows while `run_timers` runs."""
        self._timers: dict[object, tuple[float, Callable[[], object]]] = {}
        self.armed = asyncio.Event()
        """Set whenever a timer is scheduled."""

    def now(self) -> float:
        if self._forced is not None:
            return self._forced
        return self._source() + self._offset

    def call_at(self, when: float, callback: Callable[[], object]) -> Any:
        key = object()
        self._timers[key] = when, callback
        self.armed.set()
        return SimpleNamespace(cancel=lambda: self._timers.pop(key, None))

    async def sleep(self, seconds: float) -> None:
        raise AssertionError("code that sleeps needs a VirtualClock or a SkippingClock")

    def advance(self, seconds: float) -> None:
        """Advance the time, and run the timers that are due."""
        self._offset += seconds
        self.run_timers(self.now())

    def run_timers(self, now: float) -> None:
        """Run the timers that are due at `now`. Only their callbacks see that time."""
        self._forced = now
        try:
            for key, (when, callback) in list(self._timers.items()):
                if when <= now and key in self._timers:  # An earlier callback may have cancelled the timer.
                    del self._timers[key]
                    callback()
        finally:
            self._forced = None


class SkippingClock(ManualClock):
    """A clock that starts at 0 and skips over each sleep. Each sleep then runs the next of `events`."""

    def __init__(self, *events: Callable[[], object]) -> None:
        super().__init__(0.0)
        self._events = list(events)
        self.slept: list[float] = []
        """The duration of each sleep."""

    async def sleep(self, seconds: float) -> None:
        self.slept.append(seconds)
        self.advance(seconds)
        if self._events:
            self._events.pop(0)()
        await next_turn()


class FrozenClock(BootClock):
    """A clock that always shows `seconds`, while its timers run in real time, as real sockets require."""

    seconds = 0.0

    def now(self) -> float:
        return self.seconds


class StoppedWall:
    """An `ostraka._util.clock.WallClock` that always returns the same time."""

    def unix_ms(self) -> int:
        return EPOCH_MS
