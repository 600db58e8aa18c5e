"""The driver sleeps until it is interrupted or its next deadline arrives."""

import asyncio
from math import inf

from ostraka_server.replica.driver.schedule import Schedule
from tests.rigs.clocks import turns, virtual_time
from tests.server.replica.shard.script import new_group


@virtual_time
async def test_sleep_ends_at_the_deadline_with_work_to_do(clock):
    schedule = Schedule(clock)
    for until in (2.0, 3.5):
        await schedule.sleep(until)
        assert clock.now() == until and schedule.has_work
        schedule.start_iteration(clock.now())


@virtual_time
async def test_an_interruption_before_the_sleep_ends_only_that_sleep(clock):
    schedule = Schedule(clock)
    schedule.interrupt()
    await schedule.sleep(inf)
    assert clock.now() == 0.0 and not schedule.has_work
    await schedule.sleep(1.0)
    assert clock.now() == 1.0


@virtual_time
async def test_an_earlier_deadline_replaces_the_timer_and_a_later_one_does_not(clock):
    schedule = Schedule(clock)
    for until in (5.0, 1.0):
        schedule.interrupt()
        await schedule.sleep(until)
    await schedule.sleep(9.0)
    assert clock.now() == 1.0
    await schedule.sleep(9.0)
    assert clock.now() == 9.0


@virtual_time
async def test_a_deadline_that_is_set_during_the_sleep_ends_it(clock):
    schedule, group = Schedule(clock), new_group()
    sleeping = asyncio.create_task(schedule.sleep(inf))
    await turns()
    schedule.set_timer_for(group, group.stepper.deadline)
    await sleeping
    assert schedule.start_iteration(clock.now()) == [group] and clock.now() == group.stepper.deadline


@virtual_time
async def test_an_iteration_visits_only_the_groups_that_are_awake_or_due(clock):
    schedule, groups = Schedule(clock), [new_group(number=number) for number in (1, 2)]
    for group in groups:
        schedule.update(group)
    schedule.wake(groups[1])
    assert schedule.start_iteration(0.0) == groups[1:]
    assert schedule.start_iteration(0.0) == [] and not schedule.has_work
    assert schedule.start_iteration(groups[0].stepper.deadline) == groups
