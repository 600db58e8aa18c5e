"""Leases and locks behave as in a single shard, for any placement of keys, any writer and any timing of splits."""

import asyncio
from random import Random
from string import ascii_lowercase

import pytest

from ostraka.errors import NoSuchLease
from ostraka.txn import Put
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import NodeTransport
from tests.tiers import quick_and_deep

TTL_S = 3.0
STEPS = 30


class Model:
    """Models one client's leases and locks. Another client uses the lease IDs, and neither is notified of splits."""

    def __init__(self, random, clock, node, holder, other):
        self._random, self._clock, self._node = random, clock, node
        self._holder, self._other = holder, other
        self._cuts = random.sample(ascii_lowercase, 6)
        self._leases, self._revoked, self._locks = [], [], []
        self._keys = {}

    def _key(self):
        return f"{self._random.choice(ascii_lowercase)}{self._random.randrange(10**9)}".encode()

    async def grant(self):
        self._leases.append(self._holder.lease(TTL_S, near=self._key()))
        await self._leases[-1].grant()

    async def lock(self):
        self._locks.append(self._holder.lock(self._key(), TTL_S))
        assert await self._locks[-1].acquire()

    async def split(self):
        if self._cuts:
            self._node.split(self._cuts.pop().encode())

    async def put(self):
        lease, keys = self._random.choice(self._leases), (self._key(), self._key())
        ways = [(self._holder, lease), (self._other, lease.id), (self._other, self._other.lease(id=lease.id))]
        client, named = self._random.choice(ways)
        if self._random.random() < 0.3:
            puts = [client.txn(then=[Put(key, "", lease=named) for key in keys])]
        else:
            puts = [client.put(key, "", lease=named) for key in keys]
        if lease in self._revoked:
            for put in puts:
                with pytest.raises(NoSuchLease):
                    await put
        else:
            await asyncio.gather(*puts)
            self._keys |= dict.fromkeys(keys, lease)

    async def revoke(self):
        lease = self._random.choice(self._leases)
        named = self._random.choice((lease, self._other.lease(id=lease.id)))
        assert await named.revoke() == (lease not in self._revoked)
        self._revoked.append(lease)

    async def wait(self):
        for _ in range(self._random.choice((1, 8))):
            await self._clock.sleep(TTL_S / 6)
            self._node.settle()

    def check(self):
        self._node.settle()
        machines = [group.machine for group in self._node.groups.values()]
        there = {key for key in self._keys if any(each.key_range.has(key) and each.get(key) for each in machines)}
        assert there == {key for key, lease in self._keys.items() if lease not in self._revoked}
        assert all(self._locks)
        assert not any(lease.lost for lease in self._leases if lease not in self._revoked)


@pytest.mark.scaled
@pytest.mark.parametrize("seed", quick_and_deep(range(5), range(5, 20)))
def test_keys_live_as_long_as_their_lease_and_locks_as_long_as_their_holder(seed):
    @virtual_time
    async def check(clock):
        random, cluster = Random(seed), NodeTransport(clock)
        async with client_of(cluster, clock) as holder, client_of(cluster, clock, seed=2) as other:
            await clock.sleep(1.0)
            model = Model(random, clock, cluster.node, holder, other)
            steps = {model.grant: 2, model.lock: 2, model.split: 3, model.put: 5, model.revoke: 1, model.wait: 3}
            for step in (model.grant, *random.choices(list(steps), list(steps.values()), k=STEPS)):
                await step()
                model.check()

    check()
