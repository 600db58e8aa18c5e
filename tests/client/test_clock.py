"""The real clock keeps its word, whatever the event loop's timers do."""

from __future__ import annotations

import asyncio
import weakref
from functools import partial

import pytest
import uvloop

from ostraka.clock import BootClock

EARLY_S = 0.001


class HastyLoop(asyncio.SelectorEventLoop):
    """Its timers fire a millisecond early, as uvloop's may."""

    def call_later(self, delay, callback, *arguments, context=None):
        return super().call_later(max(0.0, delay - EARLY_S), callback, *arguments, context=context)


@pytest.mark.parametrize("new_loop", [HastyLoop, asyncio.SelectorEventLoop, uvloop.new_event_loop])
def test_nothing_happens_before_its_time(new_loop):
    async def main():
        clock, rang = BootClock(), []
        begun = clock.now()
        moments = [begun + 0.0007 * number for number in range(40)]
        for when in moments:
            clock.call_at(when, partial(lambda when: rang.append((when, clock.now())), when))
        await clock.sleep(0.05)
        assert clock.now() >= begun + 0.05
        assert sorted(when for when, _ in rang) == moments
        assert all(at >= when for when, at in rang)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())


def test_a_cancelled_call_does_not_come_after_it_was_put_off():
    async def main():
        clock, rang = BootClock(), []
        timer = clock.call_at(clock.now() + 2 * EARLY_S, lambda: rang.append("late"))
        clock.call_at(clock.now() + 1.5 * EARLY_S, timer.cancel)
        await clock.sleep(10 * EARLY_S)
        assert rang == []

    with asyncio.Runner(loop_factory=HastyLoop) as runner:
        runner.run(main())


@pytest.mark.parametrize("is_cancelled", [True, False])
def test_an_alarm_that_is_over_does_not_keep_its_callback(is_cancelled):
    async def main():
        clock, rang = BootClock(), asyncio.Event()
        callback = partial(rang.set)
        alarm, kept = clock.call_at(clock.now(), callback), weakref.ref(callback)
        del callback
        if is_cancelled:
            alarm.cancel()
        else:
            await rang.wait()
        assert kept() is None

    asyncio.run(main())


def test_a_timer_that_fires_early_is_not_waited_for_by_spinning():
    """uvloop runs at once what is to be within half a millisecond."""
    delays = []

    class Watched(asyncio.SelectorEventLoop):
        def call_later(self, delay, callback, *arguments, context=None):
            delays.append(delay)
            return self.call_soon(callback, *arguments, context=context)

    async def main():
        clock, moments = BootClock(), iter((0.0, 0.0, 0.0097, 0.0107))
        clock.now = partial(next, moments)
        await clock.sleep(0.01)

    with asyncio.Runner(loop_factory=Watched) as runner:
        runner.run(main())
    assert delays == [0.01, 0.001]
