"""Who waits is woken by what happens, or when it is time."""

from __future__ import annotations

import asyncio
from math import inf

from ostraka_server.driver.wakeup import Bell
from tests.client.virtual_time import turns, virtual_time


class Waiter:
    """A task that waits again and again, and notes when it was woken."""

    def __init__(self, clock):
        self.clock = clock
        self.bell = Bell(clock, lambda: self.bell.ring())
        self.woken = []

    async def wait(self, until=inf):
        await self.bell.wait(until)
        self.woken.append(self.clock.now())


@virtual_time
async def test_it_rings_when_it_is_time(clock):
    waiter = Waiter(clock)
    await waiter.wait(until=2.0)
    await waiter.wait(until=3.5)
    assert waiter.woken == [2.0, 3.5]


@virtual_time
async def test_a_ring_wakes_at_once_and_only_one_wait(clock):
    waiter = Waiter(clock)
    waiting = asyncio.create_task(waiter.wait(until=9.0))
    await clock.sleep(1.0)
    waiter.bell.ring()
    await waiting
    await waiter.wait(until=9.0)
    assert waiter.woken == [1.0, 9.0]


@virtual_time
async def test_a_ring_that_came_before_is_not_missed(clock):
    waiter = Waiter(clock)
    waiter.bell.ring()
    waiter.bell.ring()
    await waiter.wait()
    waiting = asyncio.create_task(waiter.wait())
    await turns()
    assert waiter.woken == [0.0], "two rings before a wait are one"
    waiter.bell.ring()
    await waiting


@virtual_time
async def test_an_earlier_time_takes_the_place_of_a_later_one(clock):
    waiter = Waiter(clock)
    waiter.bell.ring()
    await waiter.wait(until=9.0)
    await waiter.wait(until=2.0)
    assert waiter.woken == [0.0, 2.0]
    waiting = asyncio.create_task(waiter.wait())
    await clock.sleep(100.0)
    assert waiter.woken == [0.0, 2.0], "the later one was given up"
    waiting.cancel()


@virtual_time
async def test_who_may_wait_longer_is_woken_at_the_earlier_time_and_then_at_its_own(clock):
    waiter = Waiter(clock)
    waiter.bell.ring()
    await waiter.wait(until=2.0)
    await waiter.wait(until=5.0)
    await waiter.wait(until=5.0)
    assert waiter.woken == [0.0, 2.0, 5.0]


@virtual_time
async def test_a_time_that_has_passed_is_now(clock):
    waiter = Waiter(clock)
    await clock.sleep(5.0)
    await waiter.wait(until=1.0)
    assert waiter.woken == [5.0]
