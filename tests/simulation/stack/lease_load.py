"""Clients whose leases and locks are in shards that are split all the while. Beside L1 to L3 of `lock_load.py`:

L4   While its holder does not take a lease for lost, its keys are there. Not judged where the plan bends clocks.
L5   Once a lease was revoked, its keys are gone in all shards.
L6   Where nothing but splits befalls the cluster, no lease is lost.
"""

from itertools import count

from ostraka.errors import OstrakaError
from tests.simulation.faults import Fault
from tests.simulation.stack.lock_load import LockLoad

LEASES = 2
"""That each client holds at a time: they are renewed together."""
TTLS_S = 2.0, 4.0
STEPS = 2, 6, 20
"""Of a lease's life."""


class LeaseLoad(LockLoad):
    """See `LockLoad`."""

    def __init__(self, plan, cluster):
        self._numbers = count()
        super().__init__(plan, cluster)
        random = plan.random("names")
        self._guarded = {self._new_key(random): self._new_key(random) for _ in range(3)}

    def hire(self, random):
        client = super().hire(random)
        for _ in range(LEASES):
            client.process.start(self._lease_on(client, random))
        return client

    def _new_key(self, random):
        """Among those at which shards are split."""
        return f"key {random.randrange(self._plan.keys):03}{random.choice(' #')}{next(self._numbers)}"

    async def _lease_on(self, client, random):
        while not self._stopped:
            await client.process.clock.sleep(random.expovariate(1))
            try:
                await self._hold(client, random)
            except OstrakaError as error:
                self._cluster.trace.count(f"lease {type(error).__name__}")

    async def _hold(self, client, random):
        """A lease, from its grant to its end."""
        keys = []
        async with client.lease(random.choice(TTLS_S), near=self._new_key(random)) as lease:
            for _ in range(random.choice(STEPS)):
                if lease.lost or self._stopped:
                    break
                await self._step(client, lease, keys, random)
                await client.process.clock.sleep(random.expovariate(2))
            if lease.lost and self._is_only_split():
                self._violated("L6", f"{lease} was lost")
        if lease.lost or not self._true_clocks:
            return  # a shard in which it has run out names no others: there it runs out, too
        for key in keys:
            if await client.get(key) is not None:
                self._violated("L5", f"{key} is there, and {lease} was revoked")
        self._cluster.trace.count("lease revoked")

    def _is_only_split(self):
        """Whether nothing else has befallen the cluster: the healing of a run may kill a node, too."""
        return self._plan.faults <= {Fault.SPLIT} and not self._cluster.trace.counts["healed but for one that is down"]

    async def _step(self, client, lease, keys, random):
        """Put another key with the lease, or look for one."""
        try:
            if random.random() < 1 / (1 + len(keys)):
                await client.put(key := self._new_key(random), "", lease=lease)
                keys.append(key)
            elif await client.get(key := random.choice(keys)) is None and not lease.lost and self._true_clocks:
                self._violated("L4", f"{key} is gone, and {lease} is not lost")
        except OstrakaError as error:
            self._cluster.trace.count(f"lease {type(error).__name__}")
