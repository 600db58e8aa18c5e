"""Short programs that together send each kind of request of an application."""

import asyncio

from ostraka.txn import Increment, Put
from tests.simulation.stack.simulator.cluster import SimulatedClient

TTL_S = 48.0
"""The TTL of the leases, and the longest wait for a job. It also suits a cluster with slow links."""
STALENESS_S = 0.6
"""It is shorter than a round trip of such a cluster."""


async def use_keys(client: SimulatedClient) -> None:
    await client.put("key", "1")
    await client.put_many({"key 1": "", "key 2": ""})
    await asyncio.gather(client.increment("key"), client.increment("key", max=10), client.expire("key 1", 3600))
    await client.increment("key", max=10)
    await client.expire("key", 3600)
    await client.ttl("key")
    await client.delete("key 2")
    await client.append("log/", "")


async def read_in_every_way(client: SimulatedClient) -> None:
    for options in ({}, {"serializable": True}, {"max_staleness": STALENESS_S}):
        assert await client.get("a00", **options) is not None
        assert None not in await client.get_many(["a00", "a01", "n00"], **options)
        assert len([row async for row in client.range("a00", "n01", **options)]) > 40
    assert await client.count() > 80
    assert len([entry async for entry in client.ls()]) > 80


async def write_across_shards(client: SimulatedClient) -> None:
    await client.txn(then=[Put("c", ""), Put("q", ""), Put("z", "")])
    await asyncio.gather(*(client.txn(then=[Increment(f"c{each}"), Increment(f"z{each}")]) for each in range(2)))
    await asyncio.gather(*(client.txn(then=[Increment(f"c{each}")]) for each in range(2)))


async def transfer(client: SimulatedClient) -> None:
    async def move(tx) -> None:
        for key, row in zip(("d", "y"), await tx.get_many(["d", "y"]), strict=True):
            tx.put(key, (row.value if row else b"") + b".")

    await client.transact(move)


async def hold_a_lock(client: SimulatedClient) -> None:
    async with client.lock("lock", timeout=TTL_S) as lock:
        await asyncio.gather(*(client.put(f"u/fenced {number}", "", fence=lock) for number in range(3)))
        await client.put("fenced", "", fence=lock)
        await client.locks()


async def lead_an_election(client: SimulatedClient) -> None:
    async with client.election("election", timeout=TTL_S) as election:
        await election.proclaim("leader")


async def hold_a_lease(client: SimulatedClient) -> None:
    async with client.lease(TTL_S) as lease:
        await client.put("leased", "", lease=lease)
        await lease.renew()
        await client.leases()


async def watch(client: SimulatedClient) -> None:
    async with client.watch("m", end="w", after=await client.position()) as events:
        await client.put("v watched", "")
        async for event in events:
            if event.key == b"v watched":
                break


async def run_a_job(client: SimulatedClient) -> None:
    queue = client.queue("work", ttl=TTL_S)
    await queue.put("job")
    await (await queue.take(TTL_S)).ack()
