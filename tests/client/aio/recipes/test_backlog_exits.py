"""A waiter that is far back in a long line stops using markers, because the line is split or its call has ended."""

import asyncio

import pytest

from ostraka._aio.recipes import permit
from tests.client.aio.lifecycle.stage import FaultyCluster
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import client_of

PREFIX = b"_recipes/semaphore/s/"


@pytest.fixture(autouse=True)
def short_threshold(monkeypatch):
    monkeypatch.setattr(permit, "LONG_LINE", 2)


async def lined_up(clock, permits):
    """Start a task for each permit in turn, which acquires and releases it, and return the tasks."""

    async def take_turn(each):
        async with each:
            pass

    turns = []
    for each in permits:
        turns.append(asyncio.create_task(take_turn(each)))
        await clock.sleep(0.5)
    return turns


@virtual_time
async def test_a_waiter_that_has_not_noticed_a_split_joins_again_only_once(clock):
    cluster = FaultyCluster(clock)
    async with client_of(cluster, clock) as client, client_of(cluster, clock, seed=2) as late:
        await late.put("k", "")
        async with client.semaphore("s", 1, timeout=600):
            turns = await lined_up(clock, [client.semaphore("s", 1, timeout=600) for _ in range(4)])
            cluster.node.split(PREFIX + b"m")
            turns += await lined_up(clock, [late.semaphore("s", 1, timeout=600)])
        await asyncio.gather(*turns)
        assert (await client.get(PREFIX + b"tickets")).json() == 1 + 4 + 2


@virtual_time
async def test_a_cancelled_reader_leaves_no_request_on_the_node(clock):
    cluster = FaultyCluster(clock)
    async with client_of(cluster, clock) as client:
        holder, *writers, reader = (client.rwlock("l", timeout=600) for _ in range(9))
        async with holder.write():
            turns = await lined_up(clock, [each.write() for each in writers])
            before = cluster.waiting_requests
            (last,) = await lined_up(clock, [reader.read()])
            assert cluster.waiting_requests > before

            last.cancel()  # The task keeps the exception, whose traceback refers to the waiter's watch.
            await clock.sleep(0.5)
            assert cluster.waiting_requests == before
        await asyncio.gather(*turns)
