"""The replica transport. Each node opens one TCP connection to every other admitted node, and sends over it.

A connection that carries anything malformed is closed and opened again, without affecting the rest of the node.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from math import inf
from typing import NamedTuple

from ostraka._util.background import Background
from ostraka._util.batches import batches_by_size
from ostraka._util.clock import Clock
from ostraka_server.base.config import Address
from ostraka_server.base.logging_setup import LogLimiter
from ostraka_server.replica.calls.call import Call
from ostraka_server.routing.gateway.shard_client import Cancel, OnReply
from ostraka_server.routing.peers.connection import Handler, Incoming, Outgoing
from ostraka_server.routing.peers.dialing import Dialer, probe
from ostraka_server.routing.peers.frames import encode, message_fields, seal, sequence_field
from ostraka_server.routing.peers.rpc import Serve, ServeUnary
from ostraka_server.routing.peers.sockets import Listener, Sockets, TcpSockets
from ostraka_server.rules.membership.directory import NodeRecord
from ostraka_server.wire.replica_pb2 import Frame, Report, Unary

MESSAGES_BYTES_MAX = 1 << 20
"""Messages share a frame up to this size. A larger message gets a frame of its own."""


class _Dialing(NamedTuple):
    """A dialer, and the task that runs it."""

    dialer: Dialer
    task: asyncio.Task[None]


class Peers:
    """All connections between this node and its peers."""

    def __init__(
        self,
        handler: Handler,
        serve: Serve,
        addresses: Mapping[str, Sequence[Address]],
        clock: Clock,
        sockets: Sockets | None = None,
        serve_unary: ServeUnary | None = None,
    ) -> None:
        """Create the manager of the connections between this node and its peers.

        `serve` and `serve_unary` execute the commands and the unary RPCs of peers. `addresses` has the replica
        addresses of every peer. Call `refresh` when it has changed.
        """
        self.handler = handler
        self.serve = serve
        self.serve_unary = serve_unary
        self.report_listeners: list[Callable[[NodeRecord, Report], None]] = []
        """Called with each report from a node whose handshake was accepted."""
        self.loss_listeners: list[Callable[[str, Collection[str]], None]] = []
        """Called with a node whose process has probably died, and with the nodes whose connections are intact."""
        self.incoming: dict[Incoming, None] = {}  # A set would have no deterministic order.
        self.refused = 0
        self.log_limiter = LogLimiter(clock)
        self.frames_sent = 0
        self.frames_received = 0
        self.frames_dropped = 0
        self.bytes_sent = 0
        self.bytes_received = 0
        self._addresses = addresses
        self.clock = clock
        self._sockets = sockets or TcpSockets(clock)
        self._links: dict[str, Outgoing] = {}
        """The open connection to each peer. The dialers add and remove them."""
        self._listener: Listener | None = None
        self._background = Background()
        self._dialers: dict[str, _Dialing] = {}
        self._is_connecting = False

    async def listen(self, address: Address) -> Address:
        """Accept connections, and return the address with the port that was bound. Raises OSError."""
        self._listener = await self._sockets.listen(lambda: Incoming(self), address)
        return self._listener.address

    def connect(self) -> None:
        """Start to maintain a connection to every peer."""
        self._is_connecting = True
        self.refresh()

    def refresh(self) -> None:
        """Follow a change of the directory or the addresses: announce it, and open and close connections."""
        for incoming in tuple(self.incoming):
            if incoming.peer is not None and not self.handler.is_peer(incoming.peer):
                incoming.dismiss()

        self.say_hello()
        self._stop_outdated_dialers()
        if self._is_connecting:
            self._start_missing_dialers()

    def _stop_outdated_dialers(self) -> None:
        """Disconnect from the nodes that have left the cluster, or whose name now belongs to another node."""
        for node in tuple(self._dialers):
            link = self._links.get(node)
            is_replaced = link is not None and link.peer is not None and not self.handler.is_peer(link.peer)
            if node not in self._addresses or is_replaced:
                self._links.pop(node, None)
                self._dialers.pop(node).task.cancel()

    def _start_missing_dialers(self) -> None:
        for node in self._addresses:
            if node not in self._dialers:
                dialer = Dialer(node, self, self._sockets, self._addresses, self._links, self._on_unreachable)
                self._dialers[node] = _Dialing(dialer, self._background.start(dialer.run()))

    def on_incoming(self, node: str) -> None:
        """Dial a node soon that has just connected to this one, instead of waiting for the backoff to end."""
        if node in self._dialers:
            self._dialers[node].dialer.hurry()

    async def probe(self, address: Address) -> Frame:
        """Send a Hello to any node at `address`, and return its response. Raises OSError and PeerRejected."""
        return await probe(self, self._sockets, address)

    def is_reachable(self, node: str) -> bool:
        """Return whether there is a connection to `node`."""
        return self._link(node) is not None

    def hears(self, node: str) -> bool:
        """Return whether there is a connection from `node` whose handshake was accepted."""
        return any(self._from(node))

    @property
    def unsent_bytes(self) -> dict[str, int]:
        """The bytes that wait for the link to each node, on both connections."""
        unsent = {node: sum(incoming.unsent_bytes for incoming in self._from(node)) for node in self._addresses}
        for node in unsent.keys() & self._links.keys():
            unsent[node] += self._links[node].queue.backlog_bytes
        return unsent

    def say_hello(self) -> None:
        """Send a new handshake message to every connected node, because its contents have changed."""
        for link in tuple(self._links.values()):
            link.say_hello()

    def send_report(self, report: Report) -> None:
        """Send a status report and the log's sequence number to every connected node."""
        for node in tuple(self._links):
            link = self._link(node)
            if link is not None:
                link.write(encode(Frame(report=report, sequence=self.handler.sequence(node))))

    def send(self, node: str, messages: Sequence[bytes], lanes: Sequence[int | None] = ()) -> Collection[int]:
        """Send replica messages, and return the lanes in which messages are waiting. See `MessageTransport`."""
        link = self._link(node) if self.handler.takes_part(node) else None
        if link is None:
            self.frames_dropped += 1
            return ()

        queue = link.queue
        if not any(lanes):  # Small messages never wait for the window.
            write = link.write
        elif queue.may_bypass(sum(map(len, messages))):  # All messages are written now, and count toward the window.
            write = queue.window.write
        else:  # The messages that have a lane are queued, and only the others are written below.
            write = link.write
            for message, lane in zip(messages, lanes, strict=True):
                if lane is not None:
                    queue.add(lane, b"".join(message_fields([message])))
            queue.flush()  # This comes first, so that the other messages overtake only the lanes that are returned.
            self.frames_dropped += queue.drop_excess()
            messages = [message for message, lane in zip(messages, lanes, strict=True) if lane is None]

        batches = batches_by_size(messages, len, MESSAGES_BYTES_MAX) if len(messages) > 1 else (messages,)
        for batch in batches:
            if batch and not write(seal(*message_fields(batch), sequence_field(self.handler.sequence(node)))):
                self.frames_dropped += 1
        return queue.lanes

    def last_queued_at(self, node: str, lane: int) -> float:
        """Return the latest time at which a message was waiting in a lane of the current connection, or `-inf`."""
        link = self._links.get(node)
        return -inf if link is None else link.queue.last_queued_at(lane)

    def request(self, node: str, call: Call, on_reply: OnReply, *, relay: bool) -> Cancel | None:
        """Send a request. See `gateway.shard_client.Remote`.

        This also requires a connection from the node, whose absence shows that the link is broken.
        """
        link = self._link(node)
        return link.rpc.send(call, on_reply, relay=relay) if link is not None and self.hears(node) else None

    async def call(self, node: str, unary: Unary, deadline: float) -> bytes:
        """Send a unary RPC to a node that `is_reachable`. See `RpcClient.call`."""
        return await self._links[node].rpc.call(unary, deadline)

    async def close(self) -> None:
        """Stop listening and close all connections."""
        self._is_connecting = False
        await self._background.cancel()
        if self._listener is not None:
            self._listener.close()
        for incoming in tuple(self.incoming):
            incoming.close()

    def _on_unreachable(self, node: str) -> None:
        """Report a node as lost if its own connection has ended too. Otherwise its process is running."""
        if not self.hears(node):
            intact = {name for name, dialing in self._dialers.items() if dialing.dialer.is_steady}
            for listener in self.loss_listeners:
                listener(node, intact)

    def _link(self, node: str) -> Outgoing | None:
        """Return the connection to `node` once it has identified itself. It might lead to another node until then."""
        link = self._links.get(node)
        return None if link is None or link.peer is None else link

    def _from(self, node: str) -> Iterator[Incoming]:
        """Return the connections from `node` whose handshake was accepted."""
        return (incoming for incoming in self.incoming if incoming.peer is not None and incoming.peer.name == node)
