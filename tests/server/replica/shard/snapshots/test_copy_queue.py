"""Learners copy a few snapshots at a time, and share one limit on their rate."""

import asyncio
from functools import partial

import pytest

from ostraka_server.replica.shard.snapshots.copy_queue import COPIES_MAX, TURN_S, CopyQueue
from tests.rigs.clocks import virtual_time


def full_queue(clock, started):
    """Return a queue with one copy more than may run, and its copies."""
    queue = CopyQueue(1000, clock)
    copies = [partial(started.append, number) for number in range(COPIES_MAX + 1)]
    assert [queue.request_turn(copy) for copy in copies] == [True] * COPIES_MAX + [False]
    return queue, copies


@virtual_time
async def test_the_next_copy_starts_as_soon_as_one_ends(clock):
    queue, copies = full_queue(clock, started := [])
    queue.remove(copies[0])
    queue.remove(copies[0])
    assert started == [COPIES_MAX]
    assert queue.request_turn(copies[-1])
    assert not queue.request_turn(copies[0])


@virtual_time
async def test_only_a_stalled_copy_yields_its_place(clock):
    queue, copies = full_queue(clock, started := [])
    await clock.sleep(TURN_S - 1)
    await queue.throttle(copies[0], 1)
    await clock.sleep(2)
    assert queue.request_turn(copies[0])
    assert not queue.request_turn(copies[1])
    assert started == [COPIES_MAX]
    assert queue.request_turn(copies[-1])


@virtual_time
async def test_copies_share_the_rate_and_accumulate_no_credit_while_idle(clock):
    queue, copies = full_queue(clock, [])
    await clock.sleep(100)
    began = clock.now()

    async def receive(copy):
        for _ in range(20):
            await queue.throttle(copy, 100)

    await asyncio.gather(*map(receive, copies[:2]))
    assert clock.now() - began == pytest.approx(3.9)
