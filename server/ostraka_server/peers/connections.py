"""The replica transport. Each node opens one TCP connection to every other node, and sends its messages over it.

A connection starts with a Hello, which is repeated whenever its contents change. Nothing else is accepted until the
handler has accepted a Hello. The opposite direction carries only the responses to requests (`rpc.py`). A connection
that carries anything malformed is closed and opened again, without affecting the rest of the node.
"""

from __future__ import annotations

import asyncio
import logging
import os
import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol, cast

from ostraka.clock import Clock
from ostraka_server.calls.call import Call
from ostraka_server.config import Address
from ostraka_server.gateway.shard_client import Cancel, OnReply
from ostraka_server.logging_setup import LogLimiter, fields
from ostraka_server.paxos.formation import PeerRejected
from ostraka_server.peers.frames import FrameReader, MalformedFrame, encode
from ostraka_server.peers.rpc import RpcClient, RpcServer, Serve
from ostraka_server.peers.sockets import Listener, Sockets, TcpSockets
from ostraka_server.tls.certificates import names_in
from ostraka_server.tls.listening import reason
from ostraka_server.wire.replica_pb2 import Frame, Hello, Report

UNSENT_BYTES_MAX = 64 << 20
"""The limit for the bytes that wait for a slow peer. Further frames are dropped, and consensus sends them again."""

MESSAGES_BYTES_MAX = 1 << 20
"""Messages share a frame up to this size. A larger message gets a frame of its own."""

TLS_HANDSHAKE = b"\x16\x03"
"""The first bytes that a node with TLS sends."""

RECONNECT_FIRST_S = 0.05
RECONNECT_MAX_S = 1.0

log = logging.getLogger("ostraka.peers")


class Handler(Protocol):
    """Decides which peers to accept, and receives their messages. See `handshake.Handshake`."""

    def hello(self) -> Hello:
        """Return this node's current handshake message."""

    def on_hello(self, hello: Hello) -> str:
        """Accept a peer's handshake message and return the peer's name. Raises PeerRejected to reject it."""

    def takes_part(self, node: str) -> bool:
        """Return whether replica messages may be sent to the node."""

    def sequence(self, node: str) -> int:
        """Return the durable sequence number of this node's log, as it is reported to `node`."""

    def on_messages(self, node: str, messages: Sequence[bytes], sequence: int) -> None:
        """Receive replica messages from an accepted peer, with the durable sequence number of its log.

        Raises PeerRejected.
        """


class _Connection(asyncio.Protocol, ABC):
    """One end of a connection, which reads and writes frames."""

    def __init__(self, peers: Peers) -> None:
        self.written_bytes = 0
        self._peers = peers
        self._reader = FrameReader()
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # The transports of uvloop do not inherit from it.

    def data_received(self, data: bytes) -> None:
        peers = self._peers
        peers.bytes_received += len(data)
        try:
            for frame in self._reader.feed(data):
                peers.frames_received += 1
                self._receive(frame)
        except (MalformedFrame, PeerRejected) as error:
            peers.refused += 1
            assert self._transport is not None
            peer = self._transport.get_extra_info("peername")
            why = (
                "the peer uses TLS, but this node does not: configure TLS on all nodes or on none"
                if data.startswith(TLS_HANDSHAKE)
                else str(error)
            )
            if peers.log_limiter.is_due(str(peer[0] if peer else ""), why):
                log.warning("replica connection refused", extra=fields(peer=str(peer), why=why))
            self.close()

    @abstractmethod
    def _receive(self, frame: Frame) -> None:
        """Handle one frame. Raises MalformedFrame or PeerRejected."""

    @property
    def unsent_bytes(self) -> int:
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def write(self, frame: bytes) -> bool:
        """Write a frame. Return False if it was dropped, because the connection has ended or the peer does not read."""
        if self._transport is None or self._transport.is_closing() or self.unsent_bytes > UNSENT_BYTES_MAX:
            return False
        self._transport.write(frame)
        self.written_bytes += len(frame)
        self._peers.frames_sent += 1
        self._peers.bytes_sent += len(frame)
        return True

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def check_name(self, node: str) -> None:
        """Raise PeerRejected if the peer has a certificate that is not for `node`."""
        certificate = None if self._transport is None else self._transport.get_extra_info("peercert")
        if certificate is not None and node not in (names := names_in(certificate)):
            raise PeerRejected(
                f"the peer's certificate is for {', '.join(sorted(names)) or 'no name'}, not for {node}: "
                "install a certificate that includes the node's name"
            )


class _Outgoing(_Connection):
    """The connection that this node opened to a peer."""

    def __init__(self, peers: Peers, node: str, clock: Clock, on_lost: Callable[[], None]) -> None:
        super().__init__(peers)
        self.rpc = RpcClient(node, self, clock)
        self.error: Exception | None = None
        """The error that ended the connection, if any."""
        self._on_lost = on_lost

    def connection_lost(self, error: Exception | None) -> None:
        self._transport, self.error = None, error
        self._on_lost()

    def _receive(self, frame: Frame) -> None:
        self.rpc.receive(frame)


class _Incoming(_Connection):
    """A connection that a peer opened."""

    def __init__(self, peers: Peers) -> None:
        super().__init__(peers)
        self.node: str | None = None
        """The peer's name, once its handshake has been accepted."""
        self.sends_reports = False
        self._rpc = RpcServer(peers.serve, self)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._peers.incoming[self] = None

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._peers.incoming.pop(self, None)
        self._rpc.close()

    def _receive(self, frame: Frame) -> None:
        if frame.HasField("hello"):
            self.check_name(frame.hello.self.node)
            self.node = self._peers.handler.on_hello(frame.hello)
            self.sends_reports = frame.hello.sends_reports
        if self.node is None:
            raise MalformedFrame("the peer sent messages before a hello: check that it is an Ostraka node")
        if frame.messages:
            self._peers.handler.on_messages(self.node, frame.messages, frame.sequence)
        elif frame.HasField("report"):
            for listener in self._peers.report_listeners:
                listener(self.node, frame.report)
        else:
            self._rpc.receive(frame)


class Peers:
    """All connections between this node and its peers."""

    def __init__(
        self,
        handler: Handler,
        serve: Serve,
        addresses: dict[str, Address],
        clock: Clock,
        sockets: Sockets | None = None,
    ) -> None:
        """Create the manager of the connections between this node and its peers.

        `serve` executes the requests of peers. `addresses` has the replica address of every other node.
        """
        self.handler = handler
        self.serve = serve
        self.report_listeners: list[Callable[[str, Report], None]] = []
        """Called with each report from a node whose handshake was accepted."""
        self.incoming: dict[_Incoming, None] = {}  # A set would have no deterministic order.
        self.refused = 0
        self.log_limiter = LogLimiter(clock)
        self.frames_sent = 0
        self.frames_received = 0
        self.frames_dropped = 0
        self.bytes_sent = 0
        self.bytes_received = 0
        self._addresses = addresses
        self._clock = clock
        self._sockets = sockets or TcpSockets(clock)
        self._links: dict[str, _Outgoing] = {}
        self._listener: Listener | None = None
        self._tasks: list[asyncio.Task[None]] = []

    async def listen(self, address: Address) -> Address:
        """Accept connections, and return the address with the port that was bound. Raises OSError."""
        self._listener = await self._sockets.listen(lambda: _Incoming(self), address)
        return self._listener.address

    def connect(self) -> None:
        """Start to maintain a connection to every peer."""
        self._tasks = [asyncio.create_task(self._maintain(node)) for node in self._addresses]

    def is_reachable(self, node: str) -> bool:
        """Return whether there is a connection to `node`."""
        return node in self._links

    def hears(self, node: str) -> bool:
        """Return whether there is a connection from `node` whose handshake was accepted."""
        return any(incoming.node == node for incoming in self.incoming)

    def sends_reports(self, node: str) -> bool:
        """Return whether `node` is connected and runs a release that sends status reports (`status/reporter.py`)."""
        return any(incoming.node == node and incoming.sends_reports for incoming in self.incoming)

    @property
    def unsent_bytes(self) -> dict[str, int]:
        """The bytes that wait to be sent, by node."""
        links = ((node, self._links.get(node)) for node in self._addresses)
        return {node: link.unsent_bytes if link else 0 for node, link in links}

    def say_hello(self) -> None:
        """Send a new handshake message to every connected node, because its contents have changed."""
        for node, link in self._links.items():
            link.write(self._hello(node))

    def send_report(self, report: Report) -> None:
        """Send a status report to every connected node. Older releases ignore it."""
        frame = encode(Frame(report=report))
        for link in self._links.values():
            link.write(frame)

    def send(self, node: str, messages: Sequence[bytes]) -> None:
        """Send replica messages. They are dropped if there is no connection or the peer does not read."""
        link = self._links.get(node) if self.handler.takes_part(node) else None
        for batch in _batches(messages):
            frame = encode(Frame(messages=batch, sequence=self.handler.sequence(node)))
            if link is None or not link.write(frame):
                self.frames_dropped += 1

    def request(self, node: str, call: Call, on_reply: OnReply, *, relay: bool) -> Cancel | None:
        """Send a request. See `gateway.shard_client.Remote`.

        This also requires a connection from the node, whose Hello shows which release the node currently runs.
        """
        link = self._links.get(node)
        return link.rpc.send(call, on_reply, relay=relay) if link is not None and self.hears(node) else None

    async def close(self) -> None:
        """Stop listening and close all connections."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._listener is not None:
            self._listener.close()
        for incoming in tuple(self.incoming):
            incoming.close()

    def _hello(self, node: str) -> bytes:
        frame = Frame(hello=self.handler.hello())
        frame.hello.receiver = node
        return encode(frame)

    async def _maintain(self, node: str) -> None:
        """Connect to `node`, and reconnect with exponential backoff whenever that fails or the connection is lost."""
        delay = RECONNECT_FIRST_S
        while True:
            try:
                await self._use_connection(node)
                delay = RECONNECT_FIRST_S
            except (PeerRejected, OSError) as error:
                # A peer that is starting or restarting refuses connections briefly. That is not worth a warning.
                if delay == RECONNECT_MAX_S or not isinstance(error, ConnectionRefusedError):
                    self._log_failure(node, error)
            await self._clock.sleep(delay)
            delay = min(2 * delay, RECONNECT_MAX_S)

    async def _use_connection(self, node: str) -> None:
        """Connect, and return when the connection is lost.

        Raises OSError or PeerRejected if no connection is made, or if the peer closes it immediately.
        """
        lost = asyncio.Event()
        link = await self._sockets.connect(lambda: _Outgoing(self, node, self._clock, lost.set), self._addresses[node])
        made = self._clock.now()
        try:
            link.check_name(node)
            link.write(self._hello(node))
            self._links[node] = link
            await lost.wait()
        finally:
            self._links.pop(node, None)
            link.close()
            link.rpc.close()
        if self._clock.now() - made <= RECONNECT_MAX_S:
            if isinstance(link.error, ssl.SSLError):
                raise link.error
            raise ConnectionRefusedError("the peer closed the connection immediately; its log may give the reason")

    def _log_failure(self, node: str, error: Exception) -> None:
        if isinstance(error, ssl.SSLError):
            why = reason(error)
        elif isinstance(error, OSError) and error.errno is not None:
            why = os.strerror(error.errno)
        else:
            why = str(error) or type(error).__name__
        if self.log_limiter.is_due(node, why):
            address = str(self._addresses[node])
            log.warning(
                "cannot connect to a replica: check that its node is running and reachable",
                extra=fields(node=node, address=address, why=why),
            )


def _batches(messages: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    """Divide messages into frames, preserving their order."""
    first = size = 0
    for end, message in enumerate(messages):
        if end > first and size + len(message) > MESSAGES_BYTES_MAX:
            yield messages[first:end]
            first, size = end, 0
        size += len(message)
    yield messages[first:]
