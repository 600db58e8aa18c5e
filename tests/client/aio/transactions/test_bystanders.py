"""A transaction function delays others only while it runs, and only if they use its keys."""

import asyncio

import pytest

from tests.rigs.clocks import virtual_time
from tests.rigs.transport.real_node import contents, over_shards

WORK_S = 0.1
"""The time for which a transaction function computes. The node responds in no time."""


@pytest.mark.parametrize("ending", ["exception", "cancellation", "no writes"])
@virtual_time
async def test_the_keys_of_a_function_are_free_as_soon_as_it_has_ended(clock, ending):
    async def hold(tx):
        await tx.get("a", for_update=True)
        await clock.sleep(WORK_S)
        if ending == "exception":
            raise LookupError

    async with over_shards(clock) as client:
        holding = asyncio.create_task(client.transact(hold))
        await clock.sleep(WORK_S / 2)
        if ending == "cancellation":
            holding.cancel()
        await asyncio.gather(holding, return_exceptions=True)

        began = clock.now()
        await client.transact(lambda tx: tx.get("a", for_update=True))
        assert clock.now() - began < WORK_S


@virtual_time
async def test_the_retries_of_one_client_on_different_keys_run_concurrently(clock):
    def appending(key):
        async def function(tx):
            found = await tx.get(key)
            await clock.sleep(WORK_S)
            tx.put(key, found.value + b"+")

        return function

    async with over_shards(clock) as client:
        await client.put_many(dict.fromkeys("abc", ""))
        began = clock.now()
        await asyncio.gather(*(client.transact(appending(key)) for key in "aabbcc"))
        assert clock.now() - began < 3 * WORK_S
        assert set((await contents(client)).values()) == {b"++"}
