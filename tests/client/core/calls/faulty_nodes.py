"""A scripted cluster whose nodes can be frozen, deposed or cut off."""

from collections import Counter

from ostraka._transport import TransportError
from ostraka.aio import Client
from ostraka.errors import Status, to_wire
from ostraka.v1 import cluster_pb2
from ostraka.v1.exchange_pb2 import Command
from tests.rigs.clocks import VirtualClock, turns
from tests.rigs.transport.cluster import FakeCluster, client_of
from tests.rigs.transport.replies import silent


class Faulty(FakeCluster):
    """A cluster whose nodes can freeze or lose contact with the leader."""

    def __init__(self, clock: VirtualClock) -> None:
        super().__init__()
        self.clock = clock
        self.frozen: set[str] = set()
        self.leaderless: set[str] = set()
        self.unanswered_methods: set[str] = set()
        self.queries = Counter[str]()

    async def client(self) -> Client:
        """A client that has a session and knows the layout."""
        client = client_of(self, self.clock)
        await client.put("first", "")
        await turns()
        self.queries.clear()
        return client

    def hold_calls(self, *names: str) -> None:
        for node in map(self.named, names):
            node.behaviour, node.greets = silent, False

    def freeze(self, name: str) -> None:
        self.hold_calls(name)
        self.frozen.add(self.named(name).address)

    def elect(self, name: str) -> None:
        """Elect a leader. The nodes that are not frozen serve new calls, but never answer those that they hold."""
        self.leader = name
        self.unanswered_methods.clear()
        for node in self.nodes:
            if node.address not in self.frozen:
                node.behaviour = None

    def puts_of(self, key: bytes) -> list[Command]:
        return [command for command in self.commands if key in (command.put.key, *command.puts.keys)]

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        self.queries[address] += 1
        if address in self.frozen or method.rpartition("/")[2] in self.unanswered_methods:
            await self.clock.sleep(timeout)
            raise TransportError(to_wire(Status.DEADLINE_EXCEEDED, "no response"))
        if address in self.leaderless and method.endswith("Shards"):
            return cluster_pb2.ShardsResponse(layout=1, shards=[cluster_pb2.Shard(shard=1)]).SerializeToString()
        return await super().unary(address, method, request, timeout)
