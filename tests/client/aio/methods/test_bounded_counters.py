"""Increments with `min` and `max`, against a real node."""

import asyncio
import itertools
import pickle

import pytest

from ostraka import OutOfBounds
from ostraka.txn import Enqueue, Get, Increment, Put, absent, exists, value
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.real_node import contents, over_shards


@pytest.mark.parametrize(
    ("bounds", "error"),
    [
        ({"min": "0"}, TypeError),
        ({"max": 1.5}, TypeError),
        ({"max": 2**63}, ValueError),
        ({"min": 1, "max": 0}, ValueError),
    ],
)
def test_an_invalid_bound_is_named(bounds, error):
    with pytest.raises(error, match=f"^{next(iter(bounds))} must"):
        Increment("k", **bounds)


def test_comparing_a_value_with_a_number_points_to_bounds():
    with pytest.raises(TypeError, match=r"byte order.*Increment\(key, by, min="):
        _ = value("stock") > 10


@virtual_time
async def test_concurrent_buyers_get_exactly_the_stock(clock):
    async with over_shards(clock) as client:
        assert await client.increment("stock", 7, max=7, ttl=60) == 7
        calls = (client.increment("stock", -3, min=0) for _ in range(3))
        *left, error = await asyncio.gather(*calls, return_exceptions=True)
        copy = pickle.loads(pickle.dumps(error))  # noqa: S301
        assert (left, type(copy), copy.key, copy.value) == ([4, 1], OutOfBounds, b"stock", 1)
        assert 0 < await client.ttl("stock") <= 60


@virtual_time
async def test_a_counter_outside_its_bounds_can_move_toward_them(clock):
    async with over_shards(clock) as client:
        assert await client.increment("k", 2, min=5, max=9) == 2
        assert await client.increment("k", -1, max=0) == 1
        assert await client.increment("k", 0, max=0) == 1


@pytest.mark.deep
@pytest.mark.parametrize(("stock", "order"), ["ab", "az", "za"])
@virtual_time
async def test_a_bound_fails_the_whole_transaction_if_its_branch_runs(clock, stock, order):
    async with over_shards(clock, b"m") as client:
        await client.put(stock, "9")
        sale = [Put(order, "sold"), Increment(stock, -10, min=0)]
        for compares in [], [absent(order)], [exists(stock)]:
            with pytest.raises(OutOfBounds, match="is 9, so adding -10 would end below the minimum of 0"):
                await client.txn(compares, then=sale, otherwise=[Put(order, "otherwise")])
        assert not (await client.txn([exists(order)], then=sale)).succeeded
        assert await contents(client) == {stock.encode(): b"9"}

        async with client.lock(order) as lock:
            with pytest.raises(OutOfBounds):
                await client.increment(stock, max=9, fence=lock)


@virtual_time
async def test_a_counter_that_another_shard_creates_has_no_revision_yet(clock):
    async with over_shards(clock, b"m") as client:
        _, number, read = (await client.txn(then=[Put("a", ""), Increment("z", max=1, ttl=60), Get("z")])).results
        assert (number, read.value, read.mod_revision) == (1, b"1", 0)
        assert 0 < await client.ttl("z") <= 60


@virtual_time
async def test_a_rejected_transaction_neither_adds_nor_acknowledges_a_job(clock):
    async def sell(tx):
        tx.ack(job)
        tx.increment("z", -1, min=0)

    async with over_shards(clock, b"m") as client:
        queue = client.queue("orders")
        with pytest.raises(OutOfBounds):
            await client.txn(then=[Enqueue(queue, "first"), Increment("z", -1, min=0)])
        await queue.put("second")
        job = await queue.take()
        with pytest.raises(OutOfBounds):
            await client.transact(sell)
        assert (job.text, len(await queue.jobs())) == ("second", 1)


@virtual_time
async def test_bounds_add_no_conflict_and_apply_to_the_value_at_the_commit(clock):
    async with over_shards(clock, b"m") as client:
        async with client.transaction() as tx:
            for key in "az":
                tx.increment(key, -5, min=0)
                tx.increment(key, 7, max=7)
            tx.delete("a")
            with tx.outside():
                await client.put_many({"a": "5", "z": "5"})
        assert await contents(client) == {b"z": b"7"}


@virtual_time
async def test_a_transaction_never_reads_a_value_beyond_its_bound(clock):
    async with over_shards(clock) as client:
        tx = client.transaction()
        tx.increment("k", -1, min=0)
        for call in tx.get("k"), tx.range(), tx.commit():
            with pytest.raises(OutOfBounds):
                await call


@virtual_time
async def test_a_function_is_not_rejected_for_an_amount_that_is_outdated(clock):
    async def sell(tx):
        tx.increment("z", -int((await tx.get("amount")).value), min=-1)
        with tx.outside():
            await client.put("amount", "1", if_value="5")

    async with over_shards(clock, b"m") as client:
        await client.put("amount", "5")
        await client.transact(sell)
        assert (await client.get("z")).value == b"-1"


STEPS = {
    "take 2": lambda to, key: to.increment(key, -2, min=0, max=5),
    "take 4": lambda to, key: to.increment(key, -4, min=0),
    "add 2": lambda to, key: to.increment(key, 2, min=0, max=5),
    "add 3": lambda to, key: to.increment(key, 3, max=5),
    "plain up": lambda to, key: to.increment(key, 4),
    "plain down": lambda to, key: to.increment(key, -6),
    "put": lambda to, key: to.put(key, "3"),
    "delete": lambda to, key: to.delete(key),
    "delete range": lambda to, key: to.delete(prefix=key),
}


@pytest.mark.parametrize(("length", "other"), [(2, "x"), pytest.param(3, "a", marks=pytest.mark.deep)])
@virtual_time
async def test_combined_writes_fail_exactly_if_one_of_the_separate_calls_does(clock, length, other):
    async def separately(steps):
        for step in steps:
            await STEPS[step](client, "z")

    async def combined(steps):
        async with client.transaction() as tx:
            tx.put(other, "")
            for step in steps:
                STEPS[step](tx, "z")

    async def outcome(run, steps):
        await client.put("z", "3")
        try:
            await run(steps)
        except OutOfBounds:
            return "rejected"
        stored = await client.get("z")
        return stored and stored.value

    for first in STEPS:  # The rig never flushes, so one node can apply only 1,000 entries.
        async with over_shards(clock, b"m") as client:
            for rest in itertools.product(STEPS, repeat=length - 1):
                steps = first, *rest
                assert await outcome(combined, steps) == await outcome(separately, steps), steps
