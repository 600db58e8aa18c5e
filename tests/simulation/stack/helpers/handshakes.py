"""Clients whose connections cost as many round trips as real ones, for scenarios with distance and without faults."""

from typing import Any

from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient
from tests.simulation.stack.simulator.network import Wires
from tests.simulation.stack.simulator.process import Process
from tests.simulation.stack.simulator.streams import ClientWire, Connection, Credentials

HANDSHAKES = 2
"""The round trips before the first RPC to a node: one for TCP, and one for the settings of HTTP/2."""


class HandshakingWire(ClientWire):
    """All RPCs to a node share one connection, and wait for its handshakes. Starting a stream on it costs nothing."""

    def __init__(self, me: int, process: Process, wires: Wires) -> None:
        super().__init__(me, process, wires)
        self._connected_at: dict[str, float] = {}

    async def open(self, address: str, token: str | None = None) -> Connection:
        await self._connect(address)
        stream = Connection(self._me, self._process, self._wires.hosts[address], self._wires, self._open)
        stream._opened.set()
        await stream.connect(Credentials(token, self.certificate))
        return stream

    async def unary(self, address: str, method: str, request: bytes, timeout: float, token: str | None = None) -> bytes:
        waited_s = await self._connect(address)
        return await super().unary(address, method, request, max(0.0, timeout - waited_s), token)

    async def _connect(self, address: str) -> float:
        clock = self._process.clock
        distance = self._wires.lines.sites.route((self._me, self._wires.hosts[address].number)).distance
        connected_at = self._connected_at.setdefault(address, clock.now() + HANDSHAKES * distance.round_trip_s)
        if wait_s := max(0.0, connected_at - clock.now()):
            await clock.sleep(wait_s)
        return wait_s


def new_client(cluster: Cluster, *endpoints: str, **options: Any) -> SimulatedClient:
    """Return a client as `Cluster.client` does, but with a `HandshakingWire`."""
    return cluster._client(HandshakingWire, endpoints, options)
