"""A scripted cluster behind the single address of a load balancer."""

from ostraka._transport import TransportError
from ostraka.errors import Status, to_wire
from ostraka.v1 import common_pb2 as pb
from tests.rigs.transport.cluster import FakeCluster, client_of
from tests.rigs.transport.replies import failing, silent

BALANCER = "balancer:1"


class Balanced(FakeCluster):
    """A cluster behind a balancer that sends each new connection, or each new RPC, to the node `preferred`."""

    def __init__(self, clock, *, per_connection=False):
        super().__init__()
        self.clock, self.per_connection = clock, per_connection
        self.hidden, self.leader = True, "n3"
        self.preferred = self.connected = "n1"
        self.frozen = set()
        self.response = None
        """The error with which the balancer itself responds to every new RPC."""
        self.reconnects = []
        self.arrived = 0

    async def client(self):
        client = client_of(self, self.clock, BALANCER)
        for _ in range(3):  # The client finds out that it cannot reach the advertised addresses.
            await client.put("first", "")
            await self.clock.sleep(1.0)
        return client

    def spoil(self, name, behavior):
        node = self.named(name)
        node.behaviour, node.greets = behavior, False
        if behavior is silent:
            self.frozen.add(name)

    def puts_of(self, key):
        return [command for command in self.commands if key in (command.put.key, *command.puts.keys)]

    def reconnect(self, address):
        if address == BALANCER:
            self.connected = self.preferred
            self.reconnects.append(self.clock.now())

    def partial_bytes(self, address):
        return self.arrived

    async def unary(self, address, method, request, timeout):
        if self._at(address).name in self.frozen:
            await self.clock.sleep(timeout)
            raise TransportError(to_wire(Status.DEADLINE_EXCEEDED, "no response"))
        return await super().unary(address, method, request, timeout)

    def _at(self, address):
        if address != BALANCER:
            return super()._at(address)
        if self.response is not None:
            raise TransportError(self.response)
        return self.named(self.connected if self.per_connection else self.preferred)


FAULTS = {
    "frozen": silent,
    "cut off": failing(Status.UNAVAILABLE, pb.NO_LEADER),
    "stopping": failing(Status.UNAVAILABLE, pb.SHUTTING_DOWN),
    "not ready": failing(Status.UNAVAILABLE, pb.NOT_READY),
}
