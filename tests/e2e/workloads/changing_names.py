"""Uses each feature once under names that never return, and leaves no key behind."""

import asyncio
from urllib.parse import quote

from ostraka.aio import Client, Transaction

KEYS = 100
TTL_S = 60


async def use_and_discard(client: Client, here: str, there: str) -> None:
    """Work under two unused prefixes, which are in different shards, and then delete both."""

    async def copy(tx: Transaction) -> None:
        tx.put(f"{there}copy", (await tx.get(f"{here}watched")).value)

    async with client.watch(prefix=here) as watch:
        await client.put(f"{here}watched", here)
        assert (await anext(watch)).value == here.encode()
    await client.transact(copy)

    keys = [f"{here}{number}/key" for number in range(KEYS)]
    await asyncio.gather(*(client.put(key, key) for key in keys))
    await client.get_many([*keys, f"{there}absent"])
    await client.increment(f"{here}counter", ttl=TTL_S)
    await client.put(f"expiring-{here}", "", ttl=1)

    async with client.lease(ttl=TTL_S, near=here) as lease:
        for prefix in (here, there):
            await client.put(f"{prefix}leased", "", lease=lease)
    async with client.lock(f"{here}lock", timeout=TTL_S, label=here) as lock:
        await client.put(f"{here}fenced", "", fence=lock)
    async with (
        client.election(f"{here}election", here, timeout=TTL_S),
        client.semaphore(f"{here}semaphore", 2, timeout=TTL_S),
    ):
        queue = client.queue(f"{here}queue", ttl=TTL_S)
        await queue.put(here)
        async with queue.take(TTL_S) as job:
            assert job.text == here

    # A queue and a semaphore keep their counters until the application deletes them.
    recipes = [f"_recipes/{kind}/{quote(here, safe='')}" for kind in ("queue", "semaphore")]
    for prefix in (here, there, *recipes):
        await client.delete(prefix=prefix)
