"""Scripted scenarios of the semaphore, the read-write lock and the barrier, and of cancelled and timed-out waits."""

import asyncio
from datetime import timedelta

import pytest

from ostraka.errors import ClientClosed, Fenced, LockError, LockNotOwnedError, OutcomeUnknown, WaitCancelled
from tests.client.aio.recipes.recipe_steps import keys, started
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation


@pytest.mark.deep
def test_a_semaphore_admits_in_order_through_a_split_a_compaction_and_a_leader_change():
    async def scenario(cluster):
        client = cluster.client()
        permits = [cluster.client().semaphore("s", 2, thread_local=False) for _ in range(5)]
        waits = [await started(cluster, each.acquire()) for each in permits]
        await client.split(sorted(await keys(client))[2])
        await client.compact(await client.position())
        cluster.must_lead.kill()
        await cluster.sleep(4)
        for number, permit in enumerate(permits):
            assert [each.done() for each in waits] == [index < number + 2 for index in range(5)]
            assert permit.token == number + 1 and await permit.owned()
            await client.put("k", "v", fence=(fence := permit.fence))
            await permit.release()
            with pytest.raises(Fenced):
                await client.put("k", "late", fence=fence)
            await cluster.sleep(0.5)
        assert await keys(client) == [b"_recipes/semaphore/s/tickets"]

    run(scenario)


@pytest.mark.deep
def test_a_waiter_does_not_poll():
    async def scenario(cluster):
        await cluster.client().semaphore("s", 1, timeout=600).acquire()
        client, calls = cluster.client(), []
        view = client._own_calls()
        client._own_calls = lambda: view
        waiting = await started(cluster, client.semaphore("s", 1, timeout=600).acquire())
        view.txn = view.range = view.watch = lambda *_, **options: calls.append(options)
        await cluster.sleep(10)
        assert not calls and not waiting.done()

    run(scenario)


@pytest.mark.deep
def test_names_and_kinds_are_independent_and_limits_must_agree():
    async def scenario(cluster):
        client = cluster.client()
        for name in ("a/line/x", "a%2Fline%2Fx", "a/", "ab", "a"):
            assert await client.semaphore(name, 1).acquire(blocking=False)
        assert await client.rwlock("a").write().acquire(blocking=False)
        assert await client.semaphore("a", 1).locked()
        assert not await client.semaphore("a", 1).acquire(blocking=False)
        for blocking in (True, False):
            with pytest.raises(LockError, match="in use with limit=1, but this object has limit=2"):
                await client.semaphore("a", 2).acquire(blocking)
        assert (await client.get("_recipes/semaphore/a/tickets")).value == b"1"

    run(scenario)


@pytest.mark.deep
def test_an_owner_takes_several_permits_but_never_waits_for_itself():
    async def scenario(cluster):
        client = cluster.client()
        semaphore, lock = client.semaphore("s", 2), client.rwlock("l")
        async with semaphore:
            async with semaphore:
                assert semaphore.token == 2
                for again in (semaphore, client.semaphore("s", 2)):
                    with pytest.raises(LockError, match="wait for itself"):
                        await again.acquire()
            assert semaphore.token == 1 and repr(semaphore) == "<ostraka semaphore 's', held>"
        assert not semaphore
        async with lock.read():
            assert repr(lock) == "<ostraka read-write lock 'l', held for reading>"
            for side in (lock.read(), lock.write()):
                with pytest.raises(LockError, match="wait for itself"):
                    await side.acquire()

    run(scenario)


@pytest.mark.deep
def test_readers_share_and_wait_behind_a_waiting_writer():
    async def scenario(cluster):
        locks = [cluster.client().rwlock("l", thread_local=False) for _ in range(5)]
        sides = [lock.write() if index == 2 else lock.read() for index, lock in enumerate(locks)]
        waits = [await started(cluster, each.acquire()) for each in sides]
        for side, admitted in zip(sides, (2, 2, 3, 5), strict=False):
            assert [each.done() for each in waits] == [index < admitted for index in range(5)]
            await side.release()
            await cluster.sleep(0.3)

    run(scenario)


@pytest.mark.deep
def test_a_waiter_that_loses_its_lease_joins_again_and_a_holder_reports_the_loss():
    async def scenario(cluster):
        client, lost = cluster.client(), []
        holder = client.semaphore("s", 1, timeout=3, on_lost=lost.append)
        await holder.acquire()
        waiter = cluster.client().semaphore("s", 1, timeout=3, on_lost=lost.append)
        waiting = await started(cluster, waiter.acquire())
        (key,) = {each for each in await keys(client) if b"/line/" in each} - {holder.fence[0]}
        for name in (key, holder.fence[0]):  # The waiter's next renewal is too late to detect the loss.
            await client.lock(name).release_by_force()
        await cluster.sleep(2)
        assert await waiting and waiter.token == 3 and lost == [holder]
        with pytest.raises(LockNotOwnedError):
            await holder.release()

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize(
    ("end", "error"),
    [("cancel", WaitCancelled), ("task", asyncio.CancelledError), ("close", ClientClosed)],
)
def test_an_ended_wait_leaves_nothing_behind(end, error):
    async def scenario(cluster):
        other, client = cluster.client(), cluster.client()
        for held in (other.lock("l"), other.lock("e"), other.semaphore("s", 1), other.rwlock("w").write()):
            await held.acquire()
        lock, election, barrier = client.lock("l"), client.election("e"), client.barrier("b", 2)
        semaphore, rwlock = client.semaphore("s", 1), client.rwlock("w")
        calls = lock.acquire(), election.campaign(), barrier.wait(), semaphore.acquire(), rwlock.read().acquire()
        waits = [await started(cluster, each) for each in calls]
        assert repr(lock) == "<ostraka lock 'l', waiting>" and repr(election) == "<ostraka election 'e', campaigning>"
        for each in {"cancel": (lock, election, barrier, semaphore, rwlock), "task": waits, "close": ()}[end]:
            each.cancel()
        if end == "close":
            await client.close()
        assert [type(each) for each in await asyncio.gather(*waits, return_exceptions=True)] == [error] * 5
        await cluster.sleep(0.3)
        assert [each.split(b"/")[1] for each in await keys(other) if b"/line/" in each] == [b"rwlock", b"semaphore"]
        assert [(await other.lock(name).info()).waiter_count for name in "le"] == [0, 0]

    run(scenario)


@pytest.mark.deep
def test_a_barrier_opens_in_rounds_and_counts_neither_dead_nor_departed_parties():
    async def scenario(cluster):
        client, dead = cluster.client(), cluster.client()
        barrier = client.barrier("b", 2)
        dead.process.start(dead.barrier("b", 2, ttl=1).wait())
        await cluster.sleep(0.3)
        with pytest.raises(LockError, match="in use with parties=2"):
            await client.barrier("b", 3).wait()
        dead.process.kill()
        await cluster.sleep(2)
        for timeout in (0, timedelta(seconds=0.5)):
            with pytest.raises(TimeoutError, match="fewer than 2 parties"):
                await barrier.wait(timeout)
        assert sorted(await asyncio.gather(*(barrier.wait() for _ in range(6)))) == [5, 5, 7, 7, 9, 9]
        first = await started(cluster, barrier.wait())
        assert await barrier.wait(0) == await first == 11
        await cluster.sleep(0.3)
        assert await keys(client) == [b"_recipes/barrier/b/tickets"]

    run(scenario)


@pytest.mark.deep
def test_a_party_that_is_paused_beyond_its_ttl_still_learns_that_it_has_passed():
    async def scenario(cluster):
        slow = cluster.client()
        waiting = slow.process.start(slow.barrier("b", 2, ttl=2).wait())
        await cluster.sleep(0.3)
        slow.process.pause()
        token = await cluster.client().barrier("b", 2).wait()
        await cluster.sleep(4)
        slow.process.resume()
        assert await waiting == token

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_party_that_waits_again_after_an_outage_is_not_counted_twice(is_cancelled):
    async def scenario(cluster):
        client = cluster.client()
        waiting = await started(cluster, client.barrier("b", 2, ttl=600).wait(1))
        for node in cluster.nodes:
            node.kill()
        if is_cancelled:
            waiting.cancel()
        with pytest.raises(asyncio.CancelledError if is_cancelled else OutcomeUnknown):
            await waiting
        await cluster.sleep(10)
        for node in cluster.nodes:
            node.start()
        with pytest.raises(TimeoutError):
            await client.barrier("b", 2).wait(10)
        first, second = await asyncio.gather(*(client.barrier("b", 2).wait() for _ in range(2)))
        assert first == second

    run(scenario)


@pytest.mark.deep
def test_cancel_ends_the_waits_for_a_job_but_not_later_ones():
    async def scenario(cluster):
        queue = cluster.client().queue("q")

        async def take():
            return await queue.take()

        waits = [await started(cluster, take()) for _ in range(2)]
        queue.cancel()
        for wait in waits:
            with pytest.raises(WaitCancelled, match="queue 'q'"):
                await wait
        await queue.put("job")
        async with queue.take() as job:
            assert job.deliveries == 1

    run(scenario)


@pytest.mark.deep
def test_the_largest_barrier_opens():
    async def scenario(cluster):
        client = cluster.client()
        assert set(await asyncio.gather(*(client.barrier("b", 64).wait() for _ in range(64)))) == {64}
        for parties in (0, 65):
            with pytest.raises(ValueError, match="parties must be"):
                client.barrier("b", parties)

    run(scenario)


@pytest.mark.deep
def test_an_election_is_a_fence_and_its_waits_can_time_out_or_be_cancelled():
    async def scenario(cluster):
        client, second = cluster.client(), timedelta(seconds=1)
        rival = cluster.client().election("e", blocking_timeout=second)
        async with client.election("e", "me") as election:
            assert repr(election) == "<ostraka election 'e', leader>"
            await client.put("k", "v", fence=election)
            for wait in (rival.campaign(), rival.campaign(blocking_timeout=0), rival.__aenter__()):
                with pytest.raises(LockError, match="not free within the time"):
                    await wait
            assert [value async for value in rival.observe(second)] == [b"me"]
            seen, _ = await rival.next_leader(0)
            assert await rival.next_leader(seen, second) is None
            waiting = await started(cluster, rival.next_leader(seen))
            async for _ in rival.observe():
                rival.cancel()  # No wait of the iteration is in progress.
            with pytest.raises(WaitCancelled):
                await waiting
        await rival.campaign()
        assert rival

    run(scenario)
