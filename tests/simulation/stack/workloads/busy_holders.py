"""The part of L6 (`leases.py`) in which a holder's other requests wait for a large delete, and overload its node."""

import asyncio
from contextlib import suppress
from itertools import count
from math import inf

from ostraka.errors import OstrakaError
from ostraka.v1.exchange_pb2 import Command
from tests.simulation.stack.simulator.slow_entries import slow_down

TTL_S = 2.0
TTL_ROUND_TRIPS_MIN = 40
"""The shortest TTL that the manual recommends between sites (docs/operate/zones.md)."""
SETUP_S = 1.5
DELETE_S = 3.0
"""Both times together fit in the period after an overload that the liveness check excuses."""
RENEWAL_INTERVAL_S = 0.5


def ttl_for(cluster, ttl_s):
    """Return `ttl_s`, or the manual's minimum for the distance between the cluster's sites if that is longer."""
    distance = cluster.sites.usual
    return ttl_s if distance is None else max(ttl_s, TTL_ROUND_TRIPS_MIN * distance.round_trip_s)


class BusyHolders:
    """Runs one episode at a time."""

    def __init__(self, cluster, on_lost):
        self._cluster = cluster
        self._on_lost = on_lost
        self._numbers = count()
        self._free_at = 0.0
        self.interrupted_until = -inf
        """The end of the last delete for which a split, an upgrade or a new leader has waited.

        Renewals cannot overtake those.
        """

    async def run(self, client, key, puts, random):
        """Hold a lock and a lease next to `key`, during a delete and a flood of `puts`."""
        began = self._cluster.now
        if began < self._free_at:
            return
        self._free_at = began + SETUP_S + DELETE_S

        prefix = f"{key} busy {next(self._numbers)} "
        lost = []
        ttl_s = ttl_for(self._cluster, TTL_S)
        lock = client.lock(prefix + "lock", ttl_s, thread_local=False, on_lost=lost.append)
        ending = client.lease(ttl_s, near=prefix, on_lost=lambda _: None)
        lease = client.lease(ttl_s, near=prefix)
        failed = await _failures(lock.acquire(blocking=False), ending.grant(), lease.grant(renew=False))
        if not failed and self._cluster.now < began + SETUP_S:
            self._slow_down(prefix + "old")
            requests = [
                client.delete(prefix=prefix + "old"),
                # Like the claim of a job that is being acknowledged, this lease is renewed until its end is known.
                client._core.leasing.write(Command(revoke={"key": key.encode(), "lease": ending.id}), key.encode()),
                random.choice((lock.reacquire, lambda: lock.extend(0.1)))(),
                *(client.put(prefix + "flood", "", ttl=1) for _ in range(puts)),
            ]
            await _failures(*requests, self._keep_renewing(client, lease, began))
            await client.process.clock.sleep(RENEWAL_INTERVAL_S)  # A loss is reported when the lock is next due.
            if lost:
                self._on_lost(f"{prefix}lock", began)
            self._cluster.trace.count("busy holder")
        await _failures(lock.release(), ending.revoke(), lease.revoke())

    async def _keep_renewing(self, client, lease, began):
        end = self._cluster.now + DELETE_S
        while self._cluster.now < end:
            with suppress(OstrakaError):
                await lease.renew()
            if lease.lost:
                return self._on_lost(f"{lease}, which a busy holder renews explicitly,", began)
            await client.process.clock.sleep(RENEWAL_INTERVAL_S)

    def _slow_down(self, marker):
        cluster = self._cluster
        groups = [group for number in cluster.group_numbers for group in cluster.groups(number)]
        ballots = {group: group.replica.ballot for group in groups}
        end = cluster.now + DELETE_S
        for group in groups:
            slow_down(group, marker.encode(), DELETE_S)

        def sample():
            for group in [each for each in groups if each.applier.is_within_entry]:
                is_changing = group.proposer.own_change_slot > group.machine.applied_slot
                if self.interrupted_until < end and (is_changing or group.replica.ballot != ballots[group]):
                    self.interrupted_until = end
                    cluster.trace.count("large delete interrupted")
            if cluster.now < end:
                cluster.after(0.1, sample)

        sample()


async def _failures(*requests):
    """Run requests concurrently, and return the number that have raised an error of the SDK."""

    outcomes = await asyncio.gather(*requests, return_exceptions=True)
    errors = [each for each in outcomes if isinstance(each, BaseException)]
    for error in errors:
        if not isinstance(error, OstrakaError):
            raise error
    return len(errors)
