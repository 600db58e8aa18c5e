"""Scripted transports with slow connections or with two clusters."""

import random

from ostraka._transport import TransportError
from ostraka.aio import Client
from tests.rigs.clocks import VirtualClock, turns
from tests.rigs.transport.cluster import FakeCluster, FakeStream


class Network:
    """A transport to two clusters whose nodes advertise the same addresses."""

    def __init__(self, clock: VirtualClock) -> None:
        self.clock = clock
        self.own, self.other = FakeCluster(), FakeCluster()
        self.other.id += 1
        self.taken: set[str] = set()
        self.shards_error: TransportError | None = None

    async def client(self, *endpoints: str, follow_new_cluster: bool = False) -> Client:
        """A client that has written to its own cluster."""
        client = Client(
            endpoints,
            follow_new_cluster=follow_new_cluster,
            _transport=self,
            _clock=self.clock,
            _random=random.Random(1),
        )
        await client.put("first", "")
        await turns()
        return client

    def take_over(self, *names: str) -> None:
        """Stop these nodes, and let the other cluster's nodes listen at their addresses."""
        for node in map(self.own.named, names):
            node.die()
            self.taken.add(node.address)

    @property
    def other_is_untouched(self) -> bool:
        return not any(node.frames for node in self.other.nodes) and self.other.leader == "n1"

    async def open(self, address: str) -> FakeStream:
        return await (self.other if address in self.taken else self.own).open(address)

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        if self.shards_error is not None and method.endswith("Shards"):
            raise self.shards_error
        return await (self.other if address in self.taken else self.own).unary(address, method, request, timeout)

    async def close(self) -> None:
        pass


class Distant(FakeCluster):
    """A cluster to which opening a stream takes `connect_s`, and a unary call a round trip of 0.4 s."""

    def __init__(self, clock: VirtualClock, size: int, connect_s: float) -> None:
        super().__init__(size)
        self.clock = clock
        self.connect_s = connect_s
        self.attempts: list[str] = []

    async def open(self, address: str) -> FakeStream:
        self.attempts.append(address)
        await self.clock.sleep(self.connect_s)
        return await super().open(address)

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        await self.clock.sleep(0.4)
        return await super().unary(address, method, request, timeout)
