"""A transaction function's writes of one key have the same effect as separate calls."""

import itertools

import pytest

from ostraka.errors import Aborted, NotACounter
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.real_node import over_shards

STEPS = {
    "put": lambda to, key: to.put(key, "10"),
    "put with ttl": lambda to, key: to.put(key, "20", ttl=200),
    "put and keep": lambda to, key: to.put(key, "30", keep_ttl=True),
    "increment": lambda to, key: to.increment(key),
    "increment with ttl": lambda to, key: to.increment(key, -3, ttl=300),
    "delete": lambda to, key: to.delete(key),
    "delete range": lambda to, key: to.delete(prefix=key),
}


@pytest.mark.deep
@virtual_time
async def test_any_two_writes_of_a_key_equal_the_same_separate_calls(clock):
    async def check(key, first, steps):
        alone, buffered = key + "a", key + "b"
        if first is not None:
            await client.put_many({alone: "5", buffered: "5"}, **first)
        tx = client.transaction()
        for step in steps:
            await STEPS[step](client, alone)
            STEPS[step](tx, buffered)
        seen = await tx.get(buffered)
        assert await tx.commit()
        expected, stored = await client.get_many([alone, buffered])
        assert (seen and seen.value) == (stored and stored.value) == (expected and expected.value), (first, steps)
        assert await client.ttl(buffered) == pytest.approx(await client.ttl(alone), abs=20), (first, steps)

    async with over_shards(clock) as client:
        cases = itertools.product([None, {}, {"ttl": 100}], itertools.product(STEPS, repeat=2))
        for number, case in enumerate(cases):
            await check(f"{number:04}", *case)


@virtual_time
async def test_an_increment_conflicts_only_if_the_transaction_reads_the_key(clock):
    async with over_shards(clock, b"m") as client:
        async with client.transaction() as tx:
            tx.increment("a")
            tx.increment("z", 2)
            with tx.outside():
                await client.increment("a", 10)
        tx = client.transaction()
        tx.increment("a")
        tx.increment("b")
        assert [kv.value for kv in await tx.range()] == [b"12", b"1", b"2"]
        await client.increment("a", 10)
        with pytest.raises(Aborted, match="was changed before the commit"):
            await tx.commit()
        assert (await client.get("a")).value == b"21"


@virtual_time
async def test_the_client_and_the_nodes_agree_on_what_a_counter_is(clock):
    async def attempt(call):
        try:
            await call
        except NotACounter:
            return None
        return (await client.get("k")).value

    async def buffered(tx):
        tx.put("k", stored)
        tx.increment("k", by)

    texts = ["", "-", "-0", "007", "+1", " 1", "1\n", "1_0", "1.0", "\u0661", "0" * 19, "0" * 20, "0" * 21, "9" * 5000]
    async with over_shards(clock) as client:
        for stored, by in itertools.product([*texts, *map(str, (2**63 - 1, 2**63, -(2**63), -(2**63) - 1))], (1, -1)):
            await client.put("k", stored)
            assert await attempt(client.increment("k", by)) == await attempt(client.transact(buffered)), stored
