"""Sends every type of request to one node, with the SDK of whichever release is on the import path.

Run as `python -m tests.e2e.workloads.every_request ENDPOINT FIRST SECOND`. FIRST and SECOND are unused prefixes in
two different shards, in key order. The program fails if a result is wrong, and otherwise prints its SDK's location.
"""

import asyncio
import sys
from datetime import UTC, datetime

import ostraka
from ostraka import txn
from ostraka._transport.grpc import GrpcTransport
from ostraka.aio import Client
from ostraka.errors import Compacted

TIMEOUT_S = 30.0


class OneNode(GrpcTransport):
    """Sends everything to one node. Otherwise the SDK would discover the shard's replicas and bypass that node."""

    def __init__(self, endpoint):
        super().__init__()
        self._only_endpoint = endpoint

    async def open(self, address):
        return await super().open(self._only_endpoint)

    async def unary(self, address, method, request, timeout):
        return await super().unary(self._only_endpoint, method, request, timeout)


async def single_keys(client, first, second):
    written = await client.put(first, "1")
    assert (await client.put(first, "2", prev=True)).prev.value == b"1"
    for options in ({}, {"serializable": True}, {"max_staleness": 5.0}):
        assert (await client.get(first, min_revision=written.revision + 1, **options)).value == b"2"
    assert (await client.get(first, revision=written.revision)).value == b"1"
    assert (await client.read(first, at=datetime.now(UTC))).revision > 0
    assert (await client.delete(first)).deleted == 1
    assert await client.get(first) is None


async def batches_and_ranges(client, first, second):
    keys = [f"{prefix}{number}" for prefix in (first, second) for number in range(10)]
    await asyncio.gather(*(client.put(key, key) for key in keys))
    assert [kv.value.decode() for kv in await asyncio.gather(*map(client.get, keys))] == keys
    assert [kv.key.decode() async for kv in client.range(prefix=first, page_size=3)] == keys[:10]
    assert await client.count(prefix=second) == 10
    position = await client.position()
    assert (await client.delete(prefix=first)).deleted == 10
    both = [kv.key.decode() async for kv in client.range(first, keys[-1] + "\0", page_size=7, revision=position)]
    assert [key for key in both if key in keys] == keys
    await client.compact(await client.position())
    try:
        await client.get(keys[0], revision=position)
    except Compacted:
        return
    raise AssertionError("a compacted revision is still readable")


async def transactions(client, first, second):
    async def swap(tx):
        one, other = await tx.get(first), await tx.get(second)
        tx.put(first, other.value)
        tx.put(second, one.value)

    assert (await client.txn([txn.absent(first)], then=[txn.Put(first, "a")])).succeeded
    assert (await client.txn([txn.exists(first)], then=[txn.Put(second, "b")])).succeeded
    assert not (await client.txn([txn.absent(second)], then=[txn.Put(first, "c")])).succeeded
    await client.transact(swap)
    assert [kv.value for kv in (await client.txn(then=[txn.Get(first), txn.Get(second)])).results] == [b"b", b"a"]


async def leases(client, first, second):
    async with client.lease(ttl=60, near=first) as lease:
        for key in (first, second):
            await client.put(key, "", lease=lease)
            assert (await client.read(key)).lease == lease.id
        await lease.renew()
        assert lease.id in [each.lease for each in await client.leases()]
    assert [await client.get(key) for key in (first, second)] == [None, None]


async def locks_and_elections(client, first, second):
    async def wait_for_the_lock():
        async with client.lock(first, timeout=60) as later:
            return later.token

    async with client.lock(first, timeout=60) as lock:
        token, waiter = lock.token, asyncio.create_task(wait_for_the_lock())
        while len(await lock.contenders()) < 2:
            assert not waiter.done()
        await client.put(second, "fenced", fence=lock)
        assert [each.name.decode() for each in await client.locks(first)] == [first]
    assert await waiter > token
    election = client.election(second, "candidate")
    async with election:
        await election.proclaim("leader")
        assert await election.leader() == b"leader"


async def counters_and_watches(client, first, second):
    async with client.watch(first, second + "\0") as watch:
        assert [await client.increment(key, ttl=600) for key in (first, second)] == [1, 1]
        assert {(await anext(watch)).key.decode() for _ in range(2)} == {first, second}
    assert await client.expire(first, 60)
    assert 0 < await client.ttl(first) <= 60


async def administration(client, first, second):
    shards = (await client.shards()).shards
    assert all(shard.leader_node in shard.replica_nodes for shard in shards)
    assert {member.node for member in (await client.members()).members} >= set(shards[0].replica_nodes)
    await client.transfer_leader(shards[0].shard, shards[0].replica_nodes[0])


async def main(endpoint, first, second):
    steps = (
        single_keys,
        batches_and_ranges,
        transactions,
        leases,
        locks_and_elections,
        administration,
        counters_and_watches,
    )
    async with Client(endpoint, timeout=TIMEOUT_S, _transport=OneNode(endpoint)) as client:
        for step in steps:
            await step(client, f"{first}{step.__name__}/", f"{second}{step.__name__}/")
    sys.stdout.write(ostraka.__file__)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
