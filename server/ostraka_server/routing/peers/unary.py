"""Carries the unary RPCs that nodes send to each other, such as a forwarded split or a request for a node's status.

Nothing on the client port identifies a node, so these RPCs travel over the replica connections. The receiver executes
them with the same handlers as a client's RPCs. The route is chosen in this order:

1. If this node is not linked to the receiver but another node is, that node relays the RPC (`links.py`).
2. Otherwise the direct replica connection is used.
3. Without one, the client port is tried. It rejects the RPC if access control is on.

The receiver checks no permissions, because the sender has checked its client.

An RPC is sent once, on one route. An error says that it was definitely not applied only if no node has executed it.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from ostraka._transport import Stream, Transport, TransportError
from ostraka._transport.statuses import original_status
from ostraka._util.clock import Clock, time_limit
from ostraka.errors import Status, to_wire
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.routing.gateway.shard_client import Relays
from ostraka_server.routing.peers.connections import Peers
from ostraka_server.wire.replica_pb2 import Unary

type Execute = Callable[[str, bytes, float], Awaitable[bytes]]
"""Executes an RPC on this node, given its path, its serialized request and a timeout. Raises TransportError."""

HEALTH_CHECK: Final = "/grpc.health.v1.Health/Check"

DENIALS: Final = frozenset((Status.PERMISSION_DENIED, Status.UNAUTHENTICATED))


class NotLinked(TransportError):
    """A node responds on its client port, which requires credentials, but no replica connection leads to it."""

    def __init__(self, address: str) -> None:
        why = (
            f"the node at {address} is running, but has no replica connection to this node, which access control "
            "requires between nodes: check the network between their replica ports"
        )
        super().__init__(Condition.CONNECTION_LOST.reply(why).error)


class PeerTransport:
    """A `Transport` that reaches other nodes over the replica connections. A client address only names the node."""

    def __init__(
        self,
        peers: Peers,
        execute: Execute,
        client_ports: Transport,
        *,
        addresses: Mapping[str, str],
        relays: Relays,
        clock: Clock,
    ) -> None:
        """Create the transport. `addresses` is a live mapping of each admitted node's client address."""
        self._peers = peers
        self._execute = execute
        self._client_ports = client_ports
        self._addresses = addresses
        self._relays = relays
        self._clock = clock

    async def open(self, address: str) -> Stream:
        return await self._client_ports.open(address)

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        # An address that several nodes advertise names none of them, so it is called on the client port.
        nodes = [node for node, advertised in self._addresses.items() if advertised == address]
        hop = self._next_hop(nodes[0]) if len(nodes) == 1 else None
        if hop is not None:
            return await self._send(hop, Unary(node=nodes[0], method=method, request=request), timeout)

        try:
            return await self._client_ports.unary(address, method, request, timeout)
        except TransportError as failed:
            if failed.error.code in DENIALS:  # The caller must not conclude that its own credentials are wrong.
                raise NotLinked(address) from None
            raise

    async def call_node(self, node: str, method: str, request: bytes, timeout: float) -> bytes:
        """Call an RPC that only nodes may call, and that the client port therefore lacks. Raises TransportError."""
        hop = self._next_hop(node)
        if hop is None:
            why = f"node {self._peers.handler.node} has no replica connection to node {node}: try another node"
            raise TransportError(Condition.CONNECTION_LOST.reply(why).error)
        return await self._send(hop, Unary(node=node, method=method, request=request), timeout)

    async def close(self) -> None:
        await self._client_ports.close()

    async def serve(self, unary: Unary, timeout_s: float) -> bytes:
        """Execute another node's RPC, or relay it over a direct connection. Raises TransportError."""
        if self._is_direct(unary.node):
            return await self._send(unary.node, unary, timeout_s)
        why = f"node {self._peers.handler.node} cannot relay the request, because it has no connection to its receiver"
        raise TransportError(Condition.CONNECTION_LOST.reply(why).error)

    def _next_hop(self, node: str) -> str | None:
        """Return the node to which an RPC for `node` is sent, or None if the client port must be used."""
        # There are relays only while the direct link is broken.
        candidates = (*self._relays(node), node)
        return next(filter(self._is_direct, candidates), None)

    def _is_direct(self, node: str) -> bool:
        """Return whether `node` is this node, or is connected in both directions."""
        peers = self._peers
        return node == peers.handler.node or (peers.is_reachable(node) and peers.hears(node))

    async def _send(self, hop: str, unary: Unary, timeout_s: float) -> bytes:
        try:
            async with time_limit(self._clock, timeout_s):
                if hop == self._peers.handler.node:
                    return await self._execute(unary.method, unary.request, timeout_s)
                return await self._peers.call(hop, unary, self._clock.now() + timeout_s)
        except TimeoutError:
            raise TransportError(to_wire(Status.DEADLINE_EXCEEDED, "no response in time")) from None


async def probe_client_port(client_ports: Transport, address: str, timeout_s: float) -> None:
    """Raise TransportError unless a gRPC server responds at a client address.

    It uses the health check, which needs no credentials and therefore leaves no record in the audit log.
    """
    try:
        await client_ports.unary(address, HEALTH_CHECK, b"", timeout_s)
    except TransportError as failed:
        # A missing health service, or an error with one of Ostraka's reasons, also shows that a server has responded.
        if original_status(failed.error) != Status.UNIMPLEMENTED and not failed.error.detail.reason:
            raise
