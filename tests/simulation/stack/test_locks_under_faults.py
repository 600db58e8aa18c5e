"""What holders and waiters can count on while nodes hang, leaders change, and calls are given up."""

import asyncio
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from ostraka._caller import Caller
from ostraka.v1.exchange_pb2 import Command
from tests.simulation.stack.cluster import run

pytestmark = pytest.mark.simulation


def test_an_on_lost_that_raises_is_logged_and_costs_no_other_lock(caplog):
    def fail(_):
        raise RuntimeError("of the user")

    async def scenario(cluster):
        client, other = cluster.client(), cluster.client()
        taken, kept = client.lock("a", on_lost=fail), client.lock("b")
        await taken.acquire()
        await kept.acquire()
        await other.lock("a").release_by_force()
        await cluster.sleep(30)
        assert not taken
        assert kept and await kept.owned()

    run(scenario)
    assert "RuntimeError: of the user" in caplog.text


@contextmanager
def renewals():
    """Gives the requests to renew that clients make by themselves."""
    call, requests = Caller.call, []

    async def noted(caller, data, *arguments, **options):
        if (request := Command.FromString(data).renew).leases:
            requests.append(request)
        return await call(caller, data, *arguments, **options)

    with patch.object(Caller, "call", noted):
        yield requests


async def many_locks(client, count, **options):
    locks = [client.lock(f"door {number:03}", thread_local=False, **options) for number in range(count)]
    await asyncio.gather(*(lock.acquire() for lock in locks))
    return locks


def test_one_renewal_tells_of_all_locks_that_are_lost():
    async def scenario(cluster):
        other, lost = cluster.client(), []
        locks = await many_locks(cluster.client(), 50, on_lost=lost.append)
        await asyncio.gather(*(other.lock(lock.name).release_by_force() for lock in locks))
        with renewals() as requests:
            await cluster.until(lambda: len(lost) == len(locks), 5)
        assert len(requests) == 1

    run(scenario)


def test_no_lock_is_taken_for_lost_because_a_split_has_moved_it():
    async def scenario(cluster):
        other = cluster.client()
        locks = await many_locks(cluster.client(), 30)
        for key in ("door 020", "door 010", "door 025"):
            await other.split(key)
            await cluster.sleep(12)
            assert all(locks)

    run(scenario)


def test_a_lock_that_is_often_extended_by_a_little_is_still_renewed():
    async def scenario(cluster):
        lock = cluster.client().lock("door", timeout=10)
        await lock.acquire()
        for _ in range(20):
            await cluster.sleep(2)
            assert lock
            await lock.extend(1)

    run(scenario)
