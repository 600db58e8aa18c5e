"""Semaphores and read-write locks list their holders, and a holder's further attempts end as the manual says."""

import pytest

from ostraka.errors import LockError
from tests.client.aio.recipes.recipe_steps import keys, started
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation


@pytest.mark.scaled
@pytest.mark.parametrize("is_split", [False, True])
def test_a_semaphore_lists_its_holders_and_waiters_in_order(is_split):
    async def scenario(cluster):
        client = cluster.client()
        observer = client.semaphore("s", 2)
        assert await observer.holders() == await observer.contenders() == []
        permits = [client.semaphore("s", 2, label=label, thread_local=False) for label in "abcde"]
        waits = []
        for each in permits[:3]:
            waits.append(await started(cluster, each.acquire()))
            await cluster.sleep(2)  # The ages of the locks in a new shard omit the time until it has a leader.
        if is_split:
            await client.split(sorted(await keys(client))[1])
        for each in permits[3:]:
            waits.append(await started(cluster, each.acquire()))
            while len(await observer.contenders()) < len(waits):  # The split may delay the request.
                await cluster.sleep(0.1)
        assert (await observer.holders(), await observer.contenders()) == (list("ab"), list("abcde"))
        await permits[1].release()
        assert await observer.holders() == list("ac")
        for each in waits:
            each.cancel()

    run(scenario)


@pytest.mark.deep
def test_a_read_write_lock_lists_both_sides():
    async def scenario(cluster):
        client = cluster.client()
        a, b, w, c = (client.rwlock("l", label=label, thread_local=False) for label in "abwc")
        waits = [await started(cluster, side.acquire()) for side in (a.read(), b.read(), w.write(), c.read())]
        assert (await c.holders(), await c.contenders()) == (list("ab"), list("abwc"))
        assert (await c.write().holders(), await c.read().contenders()) == ([], list("abc"))
        await a.read().release()
        await b.read().release()
        assert (await c.holders(), await c.write().holders(), await c.read().holders()) == (["w"], ["w"], [])
        for each in waits:
            each.cancel()

    run(scenario)


@pytest.mark.deep
def test_a_reader_becomes_another_reader_only_if_it_cannot_wait_forever():
    async def scenario(cluster):
        client = cluster.client()
        lock, other = client.rwlock("l", label="first"), client.rwlock("l", label="other")
        await lock.read().acquire()
        for side, limit in ((lock.read(), None), (other.read(), None), (lock.read(), 1), (lock.write(), None)):
            with pytest.raises(LockError, match="wait for itself"):
                await side.acquire(blocking_timeout=limit)
        assert not await lock.write().acquire(blocking_timeout=1)
        assert await lock.read().acquire(blocking=False) and await other.read().acquire(blocking_timeout=1)
        assert await lock.holders() == ["first", "first", "other"]
        await lock.read().release()
        assert await lock.holders() == ["first", "other"]

    run(scenario)
