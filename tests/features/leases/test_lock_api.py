"""The behavior of the SDK's leases, locks and elections in a cluster without faults."""

import asyncio

import pytest

from ostraka.errors import Fenced, LockError, LockNotOwnedError, NoSuchLease
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation

TTL = 2.0


@pytest.mark.deep
def test_a_lock_behaves_like_that_of_redis_py():
    async def scenario(cluster):
        one, other = cluster.client(), cluster.client()
        lock = one.lock("door", timeout=9.5)
        assert not await lock.locked() and not await lock.owned() and not lock
        assert await lock.acquire(blocking=False)
        assert lock and await lock.locked() and await lock.owned()
        assert not await other.lock("door").acquire(blocking=False)
        began = cluster.now
        assert not await other.lock("door", blocking_timeout=0.25).acquire()
        assert 0.25 <= cluster.now - began < 0.6
        with pytest.raises(LockError, match="within the time"):
            async with other.lock("door", blocking_timeout=0.1):
                pytest.fail("the body runs without the lock")
        with pytest.raises(LockError, match="already held by this thread or task"):
            await lock.acquire()
        assert await lock.extend(10)
        left = (await lock.info()).holder.remaining_ms
        assert 18_000 < left <= 19_500
        assert await lock.extend(10, replace_ttl=True)
        assert (await lock.info()).holder.remaining_ms <= 10_000
        assert await lock.reacquire()
        assert 9_000 < (await lock.info()).holder.remaining_ms <= 9_500
        assert await lock.extend(0.5, replace_ttl=True)
        await cluster.sleep(2)
        assert lock and await lock.owned(), "the lock must be renewed according to its new TTL"
        await lock.release()
        assert not await lock.locked()
        with pytest.raises(LockError, match="not held by this thread or task"):
            await lock.release()
        with pytest.raises(ZeroDivisionError):
            async with one.lock("door"):
                raise ZeroDivisionError
        assert not await lock.locked()

    run(scenario)


@pytest.mark.deep
def test_an_unrenewed_lock_expires_and_passes_to_the_next_waiter():
    async def scenario(cluster):
        one, other = cluster.client(), cluster.client()
        lock, began = one.lock("door", timeout=TTL, renew=False), cluster.now
        await lock.acquire()
        fence = lock.fence
        await other.put("k", "theirs")
        async with other.lock("door") as theirs:
            assert TTL <= cluster.now - began < TTL + 1
            assert not lock, "the former holder must know that it has lost the lock"
            assert theirs.token > fence[1]
            with pytest.raises(Fenced) as rejected:
                await one.put("k", "mine", fence=fence)
            assert rejected.value.token == theirs.token
            with pytest.raises(LockNotOwnedError):
                await lock.extend(1)
            with pytest.raises(LockNotOwnedError):
                await lock.release()
        assert (await one.get("k")).value == b"theirs"

    run(scenario)


@pytest.mark.deep
def test_each_task_that_shares_a_lock_is_a_separate_owner():
    async def scenario(cluster):
        client, inside = cluster.client(), []
        shared = client.lock("door")

        async def enter(number):
            async with shared:
                inside.append(number)
                assert len(inside) == 1 and shared
                await cluster.sleep(0.05)
                inside.remove(number)

        await asyncio.gather(*(enter(number) for number in range(10)))
        not_task_local = client.lock("door", thread_local=False)
        await asyncio.create_task(not_task_local.acquire())
        await not_task_local.release()

    run(scenario)


@pytest.mark.deep
def test_a_task_may_use_the_lock_of_its_parent_or_of_a_finished_task():
    async def scenario(cluster):
        client, other = cluster.client(), cluster.client()
        one, two = client.lock("one", timeout=TTL), client.lock("two", timeout=TTL)
        assert await asyncio.gather(one.acquire(), two.acquire()) == [True, True]
        await cluster.sleep(3 * TTL)
        assert one and two and await one.owned(), "they are renewed"
        await asyncio.gather(client.put("a", "1", fence=one), client.put("b", "1", fence=[one, two]))
        await asyncio.gather(one.release(), two.release())
        async with one:
            await asyncio.gather(client.put("a", "2", fence=one), client.put("b", "2", fence=one))
            started = asyncio.create_task(one.acquire())
            await cluster.sleep(0.1)
            assert not started.done(), "it may use the lock, but does not hold it"
        assert await started
        await one.release()
        assert not one and not await other.lock("one").locked()

    run(scenario)


@pytest.mark.deep
def test_a_renewal_does_not_shorten_an_extended_lock():
    async def scenario(cluster):
        lock = cluster.client().lock("door", timeout=TTL)
        await lock.acquire()
        await lock.extend(60)
        await cluster.sleep(10)
        assert (await lock.info()).holder.remaining_ms > 50_000

    run(scenario)


@pytest.mark.deep
def test_keys_are_deleted_with_their_lease_unless_a_plain_put_has_detached_them():
    async def scenario(cluster):
        client = cluster.client()
        async with client.lease(ttl=TTL) as lease:
            await client.put("gone", "1", lease=lease)
            await client.put("kept", "1", lease=lease)
            await client.put("kept", "2")
            assert (await client.read("gone")).lease == lease.id
            assert (await client.read("kept")).lease == 0
            await cluster.sleep(3 * TTL)
            assert await client.get("gone"), "it is renewed"
        assert await client.get("gone") is None
        assert (await client.get("kept")).value == b"2"
        with pytest.raises(NoSuchLease):
            await client.put("late", "1", lease=lease)
        await client.put("brief", "1", ttl=0.5)
        await cluster.sleep(0.3)
        assert await client.get("brief")
        await cluster.until_caught_up()
        await cluster.sleep(1)
        assert await client.get("brief") is None
        for _ in range(3):
            await client.put("session", "1", ttl=60)
        assert len(await client.leases()) == 1, "each put replaces the one before, with its lease"
        await client.delete("session")
        assert await client.leases() == []

    run(scenario)


@pytest.mark.deep
def test_a_leader_is_elected_reported_and_observed():
    async def scenario(cluster):
        one, other = cluster.client(), cluster.client()
        seen = []

        async def observe():
            leaders = cluster.client().election("boss").observe()
            while True:
                seen.append(await anext(leaders))

        watching = asyncio.create_task(observe())
        await cluster.until(lambda: seen == [None], 5)
        async with one.election("boss", value="one", timeout=TTL) as leadership:
            waiting = asyncio.create_task(other.election("boss", value="other").campaign())
            await leadership.proclaim("still one")
            assert leadership and await leadership.leader() == b"still one"
            await cluster.until(lambda: seen[-1] == b"still one", 5)
        await waiting
        await cluster.until(lambda: seen[-1] == b"other", 5)
        assert seen[:2] == [None, b"one"]
        watching.cancel()

    run(scenario)
