"""Client transports that make the current SDK send requests to nodes without a replica of their shard."""

from typing import TYPE_CHECKING

from ostraka._transport import SHARDS
from ostraka.v1.cluster_pb2 import ShardsResponse
from tests.simulation.stack.simulator.process import Process
from tests.simulation.stack.simulator.streams import ClientWire, Connection

if TYPE_CHECKING:
    from tests.simulation.stack.simulator.network import Wires


class OldSdkWire(ClientWire):
    """Reports every node as a replica of every shard, so that reads go to any node, as with earlier releases."""

    async def unary(self, address: str, method: str, request: bytes, timeout: float, token: str | None = None) -> bytes:
        data = await super().unary(address, method, request, timeout, token)
        if method != SHARDS.path:
            return data
        response = ShardsResponse.FromString(data)
        for shard in response.shards:
            shard.replica_nodes[:] = sorted({each.name for each in self._wires.hosts.values() if hasattr(each, "name")})
        return response.SerializeToString()


class ProxiedWire(ClientWire):
    """Sends everything to one address, whichever node the SDK has chosen."""

    def __init__(self, address: str, me: int, process: Process, wires: Wires) -> None:
        super().__init__(me, process, wires)
        self._address = address

    async def open(self, address: str, token: str | None = None) -> Connection:
        return await super().open(self._address, token)

    async def unary(self, address: str, method: str, request: bytes, timeout: float, token: str | None = None) -> bytes:
        return await super().unary(self._address, method, request, timeout, token)
