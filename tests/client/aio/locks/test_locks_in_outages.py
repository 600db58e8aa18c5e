"""Locks, leases and elections of the asyncio client during outages, and the reporting of their loss."""

import asyncio
import math

import pytest

from ostraka import errors
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of

TTL_S = 3.0
KINDS = {
    "lock": lambda client, **options: client.lock("door", TTL_S, **options),
    "lease": lambda client, **options: client.lease(TTL_S, **options),
    "election": lambda client, **options: client.election("door", timeout=TTL_S, **options),
}


@pytest.mark.deep
@virtual_time
async def test_a_failed_release_never_replaces_the_exception_of_the_block(clock):
    for make in KINDS.values():
        for body, expected in ((KeyError, KeyError), (asyncio.CancelledError,) * 2, (None, errors.NoLeader)):
            cluster = FakeCluster(1)
            async with client_of(cluster, clock) as client:
                with pytest.raises(expected):  # noqa: PT012
                    async with make(client):
                        cluster.is_down = True
                        if body:
                            raise body


@virtual_time
async def test_a_failed_release_is_not_raised_if_raise_on_release_error_is_false(clock):
    cluster = FakeCluster(1)
    async with client_of(cluster, clock) as client:
        async with client.lock("door", raise_on_release_error=False) as lock:
            cluster.is_down = True
        assert not lock


@pytest.mark.deep
@virtual_time
async def test_calls_that_wait_outlast_an_outage(clock):
    cluster = FakeCluster(1)
    async with client_of(cluster, clock) as client:
        cluster.is_down = True
        lock, election = client.lock("door"), client.election("boss")
        waits = (lock.acquire(), client.lock("gate").acquire(blocking_timeout=90), election.campaign())
        waiting = asyncio.gather(*waits, anext(client.election("other").observe()))
        await clock.sleep(60)
        cluster.is_down = False
        assert await waiting == [True, True, None, None]
        assert lock and election and len(cluster.locks.owners) == 3


@pytest.mark.deep
@virtual_time
async def test_acquire_waits_in_an_outage_for_its_own_timeout_and_no_longer(clock):
    for limit in (1.5, 7.0, 30.0):
        for fault, expected in (("is_down", errors.Retryable), ("loses_responses", errors.OutcomeUnknown)):
            cluster = FakeCluster(1)
            async with client_of(cluster, clock) as client:
                setattr(cluster, fault, True)
                began = clock.now()
                with pytest.raises(expected):
                    await client.lock("door").acquire(blocking_timeout=limit)
            assert limit <= clock.now() - began < limit + 1.5, "this includes closing the client"


@virtual_time
async def test_a_waiter_whose_time_ends_in_an_outage_returns_false_on_time(clock):
    cluster = FakeCluster(1)
    cluster.locks.queues[b"door"].append(1)
    async with client_of(cluster, clock) as client:
        clock.call_at(1, lambda: setattr(cluster, "is_down", True))
        assert not await client.lock("door").acquire(blocking_timeout=2)
        assert 2 <= clock.now() < 2.6


@virtual_time
async def test_a_grant_whose_response_was_lost_does_not_block_the_next_attempt(clock):
    cluster = FakeCluster(1)
    async with client_of(cluster, clock) as client:
        cluster.loses_responses = True
        clock.call_at(20, lambda: setattr(cluster, "loses_responses", False))
        async with client.lock("door") as lock:
            assert cluster.locks.owners == [lock.token]


@virtual_time
async def test_an_async_on_lost_is_awaited_and_close_reports_the_loss_before_it_releases(clock):
    for make in KINDS.values():
        cluster, seen = FakeCluster(1), []

        async def on_lost(_, cluster=cluster, seen=seen):
            await clock.sleep(0.1)
            seen.append(len(cluster.locks.owners) + len(cluster.locks.leases))

        async with client_of(cluster, clock) as client:
            await make(client, on_lost=on_lost).__aenter__()
        assert seen == [1] and not cluster.locks.owners and not cluster.locks.leases


@virtual_time
async def test_a_loss_is_reported_once_whichever_call_discovers_it(clock):
    discoveries = [
        ("lock", lambda lock: clock.sleep(TTL_S)),
        ("lock", lambda lock: lock.extend(1)),
        ("lock", lambda lock: lock.release()),
        ("lease", lambda lease: lease.renew()),
        ("lease", lambda lease: lease.revoke()),
    ]
    for kind, discover in discoveries:
        cluster, lost = FakeCluster(1), []
        async with client_of(cluster, clock) as client:
            held = await KINDS[kind](client, on_lost=lost.append).__aenter__()
            cluster.locks.queues.clear()
            cluster.locks.leases.clear()
            await asyncio.gather(discover(held), return_exceptions=True)
            assert lost == [held]
        assert lost == [held]


@virtual_time
async def test_the_expiry_of_a_lock_or_lease_that_is_not_renewed_is_reported(clock):
    cluster, lost = FakeCluster(1, lease_left_s=TTL_S), []
    async with client_of(cluster, clock) as client:
        lock, released = (client.lock(name, TTL_S, renew=False, on_lost=lost.append) for name in "ab")
        lease = client.lease(TTL_S, on_lost=lost.append)
        await asyncio.gather(lock.acquire(), released.acquire(), lease.grant(renew=False))
        await released.release()
        await clock.sleep(TTL_S / 2)
        await lock.reacquire()
        await clock.sleep(TTL_S / 2)
        assert lost == [lease]
        await clock.sleep(TTL_S / 2)
        assert lost == [lease, lock]


def test_a_loss_without_a_callback_is_logged(caplog):
    @virtual_time
    async def scenario(clock):
        cluster = FakeCluster(1)
        async with client_of(cluster, clock) as client:
            await client.lock("door", TTL_S).acquire()
            await client.lock("gate", TTL_S).acquire()
            cluster.locks.queues[b"door"].clear()
            await clock.sleep(TTL_S)

    scenario()
    assert caplog.messages == ["lock 'door' was lost and is no longer renewed"]


@virtual_time
async def test_a_task_that_would_wait_for_itself_gets_an_error(clock):
    async with client_of(FakeCluster(1), clock) as client, client.lock("door"):
        for wait in (client.lock("door").acquire, client.election("door").campaign):
            with pytest.raises(errors.LockError, match="wait for itself"):
                await wait()
        assert not await client.lock("door").acquire(blocking_timeout=1)
        assert not await client.lock("door").acquire(blocking=False)
        other = asyncio.create_task(client.lock("door").acquire(blocking_timeout=math.inf))
        await clock.sleep(5)
        assert not other.done()
        other.cancel()


@virtual_time
async def test_a_block_can_be_left_by_another_task(clock):
    cluster = FakeCluster(1)

    async def dependency():
        async with client.lock("door") as lock:
            yield lock

    async def leave():
        await entered.wait()
        await anext(block, None)

    async with client_of(cluster, clock) as client:
        block, entered = dependency(), asyncio.Event()
        leaving = asyncio.create_task(leave())
        await anext(block)
        entered.set()
        async with client.lock("door") as second:
            assert cluster.locks.owners == [second.token]
        await leaving
