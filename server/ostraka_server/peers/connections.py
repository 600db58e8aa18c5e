"""The replica transport: one TCP connection from each node to each other node, for what the first sends the second.

Each begins with a Hello, repeated whenever the formation moves on. What a peer's Hello is worth is decided by
`on_hello`; until it was taken, nothing else is. A connection that carries anything malformed is closed and made anew;
the node is not disturbed.

Length-prefixed frames over asyncio were measured at less than half a gRPC stream's processor time per message.
"""

from __future__ import annotations

import asyncio
import logging
import os
import ssl
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol, cast

from ostraka.clock import Clock
from ostraka_server.config import Address
from ostraka_server.logging_setup import Told, fields
from ostraka_server.paxos.formation import Stranger
from ostraka_server.peers.frames import FrameReader, MalformedFrame, encode
from ostraka_server.peers.sockets import Listener, Sockets, TcpSockets
from ostraka_server.tls.certificates import names_in
from ostraka_server.tls.listening import reason
from ostraka_server.wire.replica_pb2 import Frame, Hello, Report

UNSENT_BYTES_MAX = 64 << 20
"""Bytes that may wait for a slow peer; what comes on top is dropped, and sent again by consensus."""

MESSAGES_BYTES_MAX = 1 << 20
"""Messages are gathered into frames up to so many bytes; a single larger one gets a frame of its own."""

TLS_HANDSHAKE = b"\x16\x03"
"""Begins the connections of a node with TLS."""

RECONNECT_FIRST_S = 0.05
RECONNECT_MAX_S = 1.0

log = logging.getLogger("ostraka.peers")


class Handler(Protocol):
    """What the node does with what arrives."""

    def hello(self) -> Hello:
        """What to tell a peer first."""

    def on_hello(self, hello: Hello) -> str:
        """Take a peer's Hello; its node. Raises Stranger to refuse it."""

    def takes_part(self, node: str) -> bool:
        """Whether messages may be sent to the node."""

    def sequence(self, node: str) -> int:
        """How far `node` is told that this node's log is durable."""

    def on_messages(self, node: str, messages: Sequence[bytes], sequence: int) -> None:
        """Replica messages from a peer whose Hello was taken, and how far its log is durable. Raises Stranger."""


class _Link(asyncio.Protocol):
    """The outgoing connection to one peer."""

    def __init__(self, on_lost: Callable[[], None]) -> None:
        self._on_lost = on_lost
        self.error: Exception | None = None
        """The error that ended the connection, if any."""
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is none by inheritance

    def connection_lost(self, error: Exception | None) -> None:
        self._transport, self.error = None, error
        self._on_lost()

    def check_name(self, node: str) -> None:
        """Raises Stranger, and closes the connection, where a certificate says that it is another node."""
        try:
            check_name(self._transport, node)
        except Stranger:
            self.close()
            raise

    def write(self, frame: bytes) -> bool:
        if self._transport is None or self.unsent_bytes > UNSENT_BYTES_MAX:
            return False
        self._transport.write(frame)
        return True

    @property
    def unsent_bytes(self) -> int:
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()


class _Incoming(asyncio.Protocol):
    """A connection that a peer made."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._reader = FrameReader()
        self.node: str | None = None
        """Whose it is, once its Hello was taken."""
        self.sends_reports = False
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is none by inheritance
        self._peers.incoming[self] = None

    def connection_lost(self, error: Exception | None) -> None:
        self._peers.incoming.pop(self, None)

    def data_received(self, data: bytes) -> None:
        self._peers.bytes_received += len(data)
        try:
            for frame in self._reader.feed(data):
                self._take(frame)
        except (MalformedFrame, Stranger) as refusal:
            self._peers.refused += 1
            assert self._transport is not None
            peer = self._transport.get_extra_info("peername")
            why = (
                "the peer uses TLS, but this node does not: configure TLS on all nodes or on none"
                if data.startswith(TLS_HANDSHAKE)
                else str(refusal)
            )
            if self._peers.told.is_due(str(peer[0] if peer else ""), why):
                log.warning("replica connection refused", extra=fields(peer=str(peer), why=why))
            self.close()

    def _take(self, frame: Frame) -> None:
        self._peers.frames_received += 1
        if frame.HasField("hello"):
            check_name(self._transport, frame.hello.self.node)
            self.node = self._peers.handler.on_hello(frame.hello)
            self.sends_reports = frame.hello.sends_reports
        elif self.node is None:
            raise MalformedFrame("the peer sent messages before a hello: check that it is an Ostraka node")
        if frame.messages:
            assert self.node is not None
            self._peers.handler.on_messages(self.node, frame.messages, frame.sequence)
        elif frame.HasField("report"):
            self._peers.on_report(self.node, frame.report)

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()


class Peers:
    """All connections of a node to its peers. The `Transport` of `replication/`."""

    def __init__(
        self, handler: Handler, addresses: dict[str, Address], clock: Clock, sockets: Sockets | None = None
    ) -> None:
        """`addresses`: of the other nodes. `sockets`: by default the operating system's."""
        self.handler = handler
        self.on_report: Callable[[str, Report], None] = lambda node, report: None
        """Called with each report from a node whose Hello was accepted."""
        self.incoming: dict[_Incoming, None] = {}  # in order, as a set would not be
        self.refused = 0
        self.told = Told(clock)
        self.frames_sent = 0
        self.frames_received = 0
        self.frames_dropped = 0
        self.bytes_sent = 0
        self.bytes_received = 0
        self._addresses = addresses
        self._clock = clock
        self._sockets = sockets or TcpSockets(clock)
        self._links: dict[str, _Link] = {}
        self._listener: Listener | None = None
        self._tasks: list[asyncio.Task[None]] = []

    async def listen(self, address: Address) -> Address:
        """Take connections. Returns the address with the port that was taken. Raises OSError."""
        self._listener = await self._sockets.listen(lambda: _Incoming(self), address)
        return self._listener.address

    def connect(self) -> None:
        """Keep a connection to every peer from now on."""
        self._tasks = [asyncio.create_task(self._keep(node)) for node in self._addresses]

    def is_reachable(self, node: str) -> bool:
        """Whether there is a connection to `node` at present."""
        return node in self._links

    def hears(self, node: str) -> bool:
        """Whether there is a connection from `node` at present, and its Hello was taken."""
        return any(incoming.node == node for incoming in self.incoming)

    def sends_reports(self, node: str) -> bool:
        """Whether `node` is connected and runs a release that sends reports."""
        return any(incoming.node == node and incoming.sends_reports for incoming in self.incoming)

    @property
    def unsent_bytes(self) -> dict[str, int]:
        """What waits to be sent, by node."""
        links = ((node, self._links.get(node)) for node in self._addresses)
        return {node: link.unsent_bytes if link else 0 for node, link in links}

    def say_hello(self) -> None:
        """Something that a Hello tells has changed: tell everyone."""
        for node, link in self._links.items():
            link.write(self._hello(node))

    def send_report(self, report: Report) -> None:
        """Send a report to every connected node. Older releases ignore it."""
        frame = encode(Frame(report=report))
        for link in self._links.values():
            link.write(frame)

    def send(self, node: str, messages: Sequence[bytes]) -> None:
        """See `replication.driver.Transport`."""
        link = self._links.get(node) if self.handler.takes_part(node) else None
        for share in _shares(messages):
            frame = encode(Frame(messages=share, sequence=self.handler.sequence(node)))
            if link is not None and link.write(frame):
                self.frames_sent += 1
                self.bytes_sent += len(frame)
            else:
                self.frames_dropped += 1

    async def close(self) -> None:
        """Drop everything."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._listener is not None:
            self._listener.close()
        for link in self._links.values():
            link.close()
        for incoming in tuple(self.incoming):
            incoming.close()

    def _hello(self, node: str) -> bytes:
        frame = Frame(hello=self.handler.hello())
        frame.hello.receiver = node
        return encode(frame)

    async def _keep(self, node: str) -> None:
        """Connect to `node`, and reconnect with exponential backoff whenever that fails or the connection is lost."""
        delay = RECONNECT_FIRST_S
        while True:
            try:
                await self._use_connection(node)
                delay = RECONNECT_FIRST_S
            except (Stranger, OSError) as error:
                # A peer that is starting or restarting refuses connections briefly. That is not worth a warning.
                if delay == RECONNECT_MAX_S or not isinstance(error, ConnectionRefusedError):
                    self._log_failure(node, error)
            await self._clock.sleep(delay)
            delay = min(2 * delay, RECONNECT_MAX_S)

    async def _use_connection(self, node: str) -> None:
        """Connect, and return when the connection is lost.

        Raises OSError or Stranger if no connection is made, or if the peer closes it immediately.
        """
        lost = asyncio.Event()
        link = await self._sockets.connect(lambda: _Link(lost.set), self._addresses[node])
        link.check_name(node)
        made = self._clock.now()
        link.write(self._hello(node))
        self._links[node] = link
        await lost.wait()
        del self._links[node]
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
        if self.told.is_due(node, why):
            address = str(self._addresses[node])
            log.warning(
                "cannot connect to a replica: check that its node is running and reachable",
                extra=fields(node=node, address=address, why=why),
            )


def check_name(transport: asyncio.Transport | None, node: str) -> None:
    """Raises Stranger where the other side has a certificate, and it is not this node's."""
    certificate = None if transport is None else transport.get_extra_info("peercert")
    if certificate is not None and node not in (names := names_in(certificate)):
        raise Stranger(
            f"the peer's certificate is for {', '.join(sorted(names)) or 'no name'}, not for {node}: "
            "install a certificate that includes the node's name"
        )


def _shares(messages: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    """All of them, in order, by frames."""
    first = size = 0
    for end, message in enumerate(messages):
        if end > first and size + len(message) > MESSAGES_BYTES_MAX:
            yield messages[first:end]
            first, size = end, 0
        size += len(message)
    yield messages[first:]
