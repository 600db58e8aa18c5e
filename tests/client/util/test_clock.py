"""The real clock never fires early, even if the event loop's timers do."""

import asyncio
import weakref
from functools import partial

import pytest
import uvloop

from ostraka._util.clock import BootClock, next_turn
from tests.garbage import forbidding_cycles

EARLY_S = 0.001


class EarlyLoop(asyncio.SelectorEventLoop):
    """An event loop whose timers fire 1 ms early, as uvloop's can."""

    def call_later(self, delay, callback, *arguments, context=None):
        return super().call_later(max(0.0, delay - EARLY_S), callback, *arguments, context=context)


@pytest.mark.parametrize("new_loop", [EarlyLoop, asyncio.SelectorEventLoop, uvloop.new_event_loop])
def test_no_timer_fires_early(new_loop):
    async def main():
        clock, fired = BootClock(), []
        begun = clock.now()
        times = [begun + 0.0007 * number for number in range(40)]
        for when in times:
            clock.call_at(when, partial(lambda when: fired.append((when, clock.now())), when))
        await clock.sleep(0.05)
        assert clock.now() >= begun + 0.05
        assert sorted(when for when, _ in fired) == times
        assert all(at >= when for when, at in fired)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())


def test_a_rescheduled_timer_can_be_cancelled():
    handles = []

    class Immediate(asyncio.SelectorEventLoop):
        def call_later(self, delay, callback, *arguments, context=None):
            handles.append(self.call_soon(callback, *arguments, context=context))
            return handles[-1]

    async def main():
        clock, fired = BootClock(), []
        clock.now = lambda: 0.0
        timer = clock.call_at(1.0, lambda: fired.append("late"))
        await next_turn()
        assert len(handles) == 2
        timer.cancel()
        clock.now = lambda: 2.0
        await next_turn()
        assert handles[-1].cancelled()
        assert fired == []

    with asyncio.Runner(loop_factory=Immediate) as runner:
        runner.run(main())


@pytest.mark.parametrize("is_cancelled", [True, False])
def test_a_finished_timer_releases_its_callback(is_cancelled):
    async def main():
        clock, fired = BootClock(), asyncio.Event()
        callback = partial(fired.set)
        alarm, kept = clock.call_at(clock.now(), callback), weakref.ref(callback)
        del callback
        if is_cancelled:
            alarm.cancel()
        else:
            await fired.wait()
        assert kept() is None

    asyncio.run(main())


@pytest.mark.deep
@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, uvloop.new_event_loop])
def test_a_timer_that_has_fired_leaves_no_reference_cycle(new_loop):
    async def main():
        clock = BootClock()
        with forbidding_cycles("ostraka"):
            for delay in (0.0, 0.002):
                fired = asyncio.Event()
                clock.call_at(clock.now() + delay, fired.set)
                await fired.wait()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())


def test_an_early_timer_does_not_cause_busy_waiting():
    """uvloop immediately runs a timer that is due within 0.5 ms."""
    delays = []

    class Watched(asyncio.SelectorEventLoop):
        def call_later(self, delay, callback, *arguments, context=None):
            delays.append(delay)
            return self.call_soon(callback, *arguments, context=context)

    async def main():
        clock, times = BootClock(), iter((0.0, 0.0, 0.0097, 0.0107))
        clock.now = partial(next, times)
        await clock.sleep(0.01)

    with asyncio.Runner(loop_factory=Watched) as runner:
        runner.run(main())
    assert delays == [0.01, 0.001]
