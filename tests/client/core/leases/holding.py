"""Holds a lease whose keys are in several shards."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ostraka.aio import Client
from tests.rigs.clocks import VirtualClock
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import NodeTransport

TTL_S = 3.0


class Holding:
    """A client of two shards, which are split at `m`."""

    def __init__(self, clock: VirtualClock, cluster: NodeTransport, client: Client) -> None:
        self.cluster = cluster
        self.client = client
        self._clock = clock

    async def keys(self) -> list[bytes]:
        """Return which of the keys `a`, `n` and `z` exist."""
        self.cluster.node.settle()  # Let the leases expire.
        machines = [group.machine for group in self.cluster.node.groups.values()]
        return [key for key in (b"a", b"n", b"z") if any(m.key_range.has(key) and m.get(key) for m in machines)]

    async def pass_time(self, seconds: float) -> None:
        for _ in range(int(seconds * 10)):
            await self._clock.sleep(0.1)
            self.cluster.node.settle()


@asynccontextmanager
async def holding(clock: VirtualClock) -> AsyncIterator[Holding]:
    cluster = NodeTransport(clock)
    cluster.node.split(b"m")
    async with client_of(cluster, clock) as client:
        await clock.sleep(1.0)  # The time 0 would mean that a lease was never renewed.
        yield Holding(clock, cluster, client)
