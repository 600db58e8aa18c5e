"""A simulated process: a group of tasks that are killed, paused and slowed down together, and their clock."""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar, copy_context
from functools import partial
from random import Random
from typing import Any

from tests.simulation.clock import Clock
from tests.simulation.inbox import Inbox
from tests.simulation.timeline import Timeline
from tests.simulation.trace import Trace

_running: ContextVar[Process | None] = ContextVar("process", default=None)


class Process:
    """Owns the tasks that are created in its context. Nothing runs in it once it is dead.

    External events arrive through `happen`, and are queued while the process is paused. On resuming, network events run
    before timers, because a process that checked its clock first would never act on its outdated state.
    """

    def __init__(self, name: str, timeline: Timeline, trace: Trace, clock: Clock, random: Random) -> None:
        """Create a process. `clock` is the host's clock, which outlives its processes."""
        self.name = name
        self.alive = True
        self.busy_s = 0.0
        """The mean CPU time of an event, in seconds."""
        self._cost_s = 0.0
        self.disturbed = 0
        """The number of times that the process was paused or its clock was changed."""
        self.clock = ProcessClock(self, timeline, trace, clock)
        self._timeline = timeline
        self._random = random
        self._inbox = Inbox(random)
        self._busy_until = 0.0
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._context = copy_context()
        self._context.run(_running.set, self)

    @property
    def backlog_s(self) -> float:
        """The time for which a new event would wait for the CPU."""
        return max(0.0, self._busy_until - self._timeline.now)

    @property
    def paused(self) -> bool:
        """Whether the process is paused."""
        return self._inbox.paused

    @property
    def true_now(self) -> float:
        """The true time, regardless of the process's clock."""
        return self._timeline.now

    @property
    def worked_s(self) -> float:
        """The CPU time that the process has used so far, excluding queued work."""
        return self._cost_s - max(0.0, self._busy_until - self._timeline.now)

    def call[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function in the process, from outside of any process."""
        assert self.alive
        return self._context.run(function, *args, **kwargs)

    def happen(self, connection: str, call: Callable[[], object]) -> None:
        """Deliver an event. Events are ordered within each connection, but not across connections."""
        if not self.alive:
            return
        if self._inbox.paused:
            self._inbox.put(connection, partial(self._unless_dead, call))
        elif self.busy_s or self._busy_until > self._timeline.now:
            # The event waits for the earlier ones, even if the process is no longer slowed down.
            cost = self._random.expovariate(1 / self.busy_s) if self.busy_s else 0.0
            self._cost_s += cost
            self._busy_until = max(self._busy_until, self._timeline.now) + cost
            self._timeline.at(self._busy_until, partial(self._unless_dead, call))
        else:
            self._context.run(call)

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task in the process, from any context."""
        return asyncio.get_running_loop().create_task(work, context=self._context.copy())

    def pause(self) -> None:
        """Suspend the process until `resume`. Its clock keeps running."""
        self._inbox.pause()

    def resume(self) -> None:
        """Handle the events and timers that were delayed by the pause."""
        self.disturbed += 1
        self._inbox.resume()
        self.clock.reschedule()

    def kill(self) -> None:
        """End the process immediately. The cleanup code of its cancelled tasks has no external effects."""
        self.alive = False
        for task in tuple(self._tasks):
            task.cancel()

    def _unless_dead(self, call: Callable[[], object]) -> None:
        if self.alive:
            self._context.run(call)

    def _owns(self, task: asyncio.Task[Any]) -> None:
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        if not self.alive:
            task.cancel()


def resolve[T](future: asyncio.Future[T], result: T) -> None:
    """Set the future's result, unless it is already done or cancelled."""
    if not future.done():
        future.set_result(result)


def adopt(task: asyncio.Task[Any], context: Context) -> None:
    """Assign a new task to the process of its context, if any. This is the callback for `loop.run`."""
    process = context.get(_running)
    if process is not None:
        process._owns(task)


def _nothing() -> None:
    pass


class _Timer:
    """See `ostraka._util.clock.Timer`."""

    __slots__ = ("_clock", "callback", "when")

    def __init__(self, clock: ProcessClock, when: float, callback: Callable[[], object]) -> None:
        self.when = when
        self.callback = callback
        self._clock = clock

    def cancel(self) -> None:
        self._clock.timers.pop(self, None)
        self.callback = _nothing  # The timer may have fired and still be queued in a busy process.

    def fire(self) -> None:
        self._clock.fire(self)


class ProcessClock:
    """The process's `ostraka._util.clock.Clock`, on the timeline."""

    def __init__(self, process: Process, timeline: Timeline, trace: Trace, clock: Clock) -> None:
        self.timers: dict[_Timer, None] = {}
        """The timers that are neither cancelled nor expired."""
        self._process = process
        self._timeline = timeline
        self._trace = trace
        self._clock = clock
        self.now = clock.now

    def call_at(self, when: float, callback: Callable[[], object]) -> _Timer:
        timer = _Timer(self, when, callback)
        self.timers[timer] = None
        self._timeline.at(self._clock.true_time(when), timer.fire)
        return timer

    async def sleep(self, seconds: float) -> None:
        woken = asyncio.get_running_loop().create_future()
        self.call_at(self.now() + seconds, partial(resolve, woken, None))
        await woken

    def reschedule(self) -> None:
        """Reschedule all timers after the clock was changed or the process was paused."""
        self._process.disturbed += 1
        for timer in tuple(self.timers):
            self._timeline.at(self._clock.true_time(timer.when), timer.fire)

    def fire(self, timer: _Timer) -> None:
        """Fire a timer, unless the clock was changed since it was scheduled. Called by the timeline."""
        process = self._process
        if timer not in self.timers or not process.alive or process.paused:
            return
        if self._clock.now() < timer.when:  # The clock fires timers early, or was slowed down meanwhile.
            self._timeline.at(self._clock.true_time(timer.when), timer.fire)
            return

        del self.timers[timer]
        self._trace.note(f"{process.name} timer")
        # The callback is looked up late, because `cancel` replaces it while the event waits in a busy process.
        process.happen("clock", lambda: timer.callback())
