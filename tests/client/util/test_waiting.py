"""Tests of the shared time limits, polling and retries."""

import asyncio
from random import Random

import pytest

from ostraka._util.clock import interruptible, time_limit
from ostraka._util.waiting import Backoff, Retry, until, within
from ostraka.v1.exchange_pb2 import Reply
from tests.rigs.clocks import VirtualClock, turns, virtual_time


@virtual_time
async def test_a_block_ends_at_its_deadline_or_when_it_is_interrupted(clock: VirtualClock) -> None:
    async with interruptible(clock, 1.0) as interrupt:
        await clock.sleep(5.0)
    assert (interrupt.has_fired, clock.now()) == (True, 1.0)
    async with interruptible(clock, 9.0) as interrupt:
        clock.call_at(2.0, interrupt.fire)
        await clock.sleep(5.0)
    assert (interrupt.has_fired, clock.now()) == (True, 2.0)


@virtual_time
async def test_an_interrupt_has_no_effect_after_its_block(clock: VirtualClock) -> None:
    async with interruptible(clock, 1.0) as interrupt:
        await clock.sleep(0.5)
    interrupt.fire()
    await clock.sleep(5.0)
    assert not interrupt.has_fired


@virtual_time
async def test_each_of_two_nested_limits_ends_only_its_own_block(clock: VirtualClock) -> None:
    async def wait(seconds: float) -> None:
        async with time_limit(clock, seconds):
            await clock.sleep(100.0)

    assert not await within(clock, 1.0, wait(5.0))
    with pytest.raises(TimeoutError):
        await within(clock, 9.0, wait(1.0))
    assert clock.now() == 2.0


@virtual_time
async def test_a_cancellation_that_coincides_with_an_interrupt_is_not_lost(clock: VirtualClock) -> None:
    async def wait() -> None:
        async with interruptible() as interrupt:
            interrupt.fire()
            asyncio.get_running_loop().call_soon(task.cancel)
            await clock.sleep(5.0)

    task = asyncio.create_task(wait())
    await turns()
    assert task.cancelled()


@virtual_time
async def test_a_limit_works_in_the_cleanup_of_a_cancelled_task(clock: VirtualClock) -> None:
    finished: list[bool] = []

    async def wait() -> None:
        try:
            await clock.sleep(5.0)
        finally:
            finished.append(await within(clock, 1.0, clock.sleep(5.0)))

    task = asyncio.create_task(wait())
    await turns()
    task.cancel()
    await asyncio.wait((task,))
    assert finished == [False]
    assert task.cancelled()


@virtual_time
async def test_until_checks_immediately_periodically_and_at_the_deadline(clock: VirtualClock) -> None:
    checks: list[float] = []

    async def never() -> bool:
        checks.append(clock.now())
        return False

    assert not await until(clock, never, 2.5, poll_s=1.0)
    assert checks == [0.0, 1.0, 2.0, 2.5]
    assert await until(clock, lambda: True, 0.0, poll_s=1.0)
    assert await until(clock, lambda: clock.now() > 4.0, poll_s=1.0)
    assert clock.now() == 4.5


def test_pauses_double_up_to_their_limit() -> None:
    assert [Backoff(1.0, 5.0).pause_s(failures) for failures in (1, 2, 3, 4, 5000)] == [1.0, 2.0, 4.0, 5.0, 5.0]
    assert Backoff(1.0).pause_s(3) == 1.0


@pytest.mark.parametrize(("retry_after_ms", "least_s", "most_s"), [(0, 0.5, 1.5), (800, 0.8, 1.5), (2000, 2.0, 3.0)])
def test_jitter_never_undercuts_the_delay_of_the_server(retry_after_ms: int, least_s: float, most_s: float) -> None:
    rng = Random(1)
    pauses = [Backoff(1.0).pause_s(1, rng, retry_after_ms) for _ in range(500)]
    assert least_s <= min(pauses) < least_s + 0.05
    assert most_s - 0.05 < max(pauses) <= most_s


@virtual_time
async def test_no_pause_is_started_that_would_reach_the_deadline(clock: VirtualClock) -> None:
    retry = Retry(clock, Backoff(1.0, 8.0), 7.0)
    assert [await retry.pause() for _ in range(3)] == [True, True, False]
    assert clock.now() == 3.0


@virtual_time
async def test_the_limit_counts_from_the_first_failure_after_a_success(clock: VirtualClock) -> None:
    retry = Retry(clock, Backoff(1.0, 8.0), limit_s=4.0)
    for _ in range(2):
        await clock.sleep(10.0)
        assert [await retry.pause() for _ in range(3)] == [True, True, False]
        retry.reset()
    assert clock.now() == 26.0


@virtual_time
async def test_a_request_is_repeated_until_its_reply_is_final_or_time_runs_out(clock: VirtualClock) -> None:
    busy, invalid = Reply(), Reply()
    busy.error.detail.retry_after_ms, invalid.error.message = 2000, "invalid"

    async def last_of(*replies: Reply) -> tuple[Reply, float]:
        began, remaining = clock.now(), iter(replies)

        async def send() -> Reply:
            return next(remaining)

        reply = await Retry(clock, Backoff(0.5), began + 5.0).repeat(send, lambda each: each != invalid)
        return reply, clock.now() - began

    assert await last_of(busy, Reply()) == (Reply(), 2.0)
    assert await last_of(invalid) == (invalid, 0.0)
    assert await last_of(busy, busy, busy) == (busy, 4.0)
