"""The two ends of a connection between nodes, and the exchange of Hellos with which it starts.

The node that connects sends a Hello, and repeats it whenever its contents change. The other node responds with its
own Hello, a rejection, or both. After that, the opposite direction carries only responses (`rpc.py`) and flow control
(`send_window.py`).
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol, cast

from ostraka._util.clock import Clock
from ostraka_server.base.config import Address
from ostraka_server.base.logging_setup import LogLimiter, fields
from ostraka_server.base.tls.identities import names_in
from ostraka_server.routing.peers.admission.hellos import printable
from ostraka_server.routing.peers.frames import FrameReader, MalformedFrame, encode, other_protocol
from ostraka_server.routing.peers.rpc import RpcClient, RpcServer, Serve, ServeUnary
from ostraka_server.routing.peers.send_queue import REQUESTS, Reassembler, SendQueue
from ostraka_server.routing.peers.send_window import SendWindow
from ostraka_server.rules.membership.directory import NodeRecord
from ostraka_server.rules.paxos.formation import PeerRejected
from ostraka_server.wire.replica_pb2 import Frame, Hello, Report

UNSENT_BYTES_MAX = 64 << 20
"""The limit for the bytes that wait for a peer and cannot be dropped. Above it, the connection is closed."""

CLOSING_S = 2.0
"""How long a connection that is no longer accepted stays open, so that the last responses on it can arrive."""

log = logging.getLogger("ostraka.peers")


class NotAdmitted(PeerRejected):
    """The two nodes may exchange Hellos, but nothing else. The message is empty if the peer only awaits admission."""


class Handler(Protocol):
    """Decides which peers to accept, and receives their messages. See `handshake.Handshake`."""

    @property
    def node(self) -> str:
        """The name of this node."""

    def hello(self) -> Hello:
        """Return this node's current handshake message."""

    def on_hello(self, hello: Hello) -> NodeRecord:
        """Accept a peer's handshake message and return the peer. Raises PeerRejected or NotAdmitted."""

    def is_peer(self, peer: NodeRecord) -> bool:
        """Return whether a peer that was accepted earlier still is."""

    def on_connected(self, node: str, address: Address) -> None:
        """Record that a peer has identified itself at this address."""

    def takes_part(self, node: str) -> bool:
        """Return whether replica messages may be sent to the node."""

    def sequence(self, node: str) -> int:
        """Return the durable sequence number of this node's log, as it is reported to `node`."""

    def on_messages(self, peer: NodeRecord, messages: Sequence[bytes], sequence: int) -> None:
        """Receive replica messages from an accepted peer, with the durable sequence number of its log.

        Raises PeerRejected.
        """

    def on_sequence(self, peer: NodeRecord, sequence: int) -> None:
        """Receive the durable sequence number of an accepted peer's log without messages. Raises PeerRejected."""


class ConnectionOwner(Protocol):
    """The state that all connections of a node share. See `connections.Peers`."""

    handler: Handler
    serve: Serve
    serve_unary: ServeUnary | None
    clock: Clock
    report_listeners: list[Callable[[NodeRecord, Report], None]]
    incoming: dict[Incoming, None]
    log_limiter: LogLimiter
    refused: int
    frames_sent: int
    frames_received: int
    bytes_sent: int
    bytes_received: int

    def hears(self, node: str) -> bool:
        """Return whether there is a connection from `node` whose handshake was accepted."""

    def on_incoming(self, node: str) -> None:
        """Handle a new connection from `node` whose Hello was accepted."""


class _Connection(asyncio.Protocol, ABC):
    """One end of a connection, which reads and writes frames."""

    def __init__(self, owner: ConnectionOwner) -> None:
        self.peer: NodeRecord | None = None
        """The node at the other end, once its Hello has been accepted."""
        self._owner = owner
        self._reader = FrameReader()
        self._reassembler = Reassembler()
        self._window = SendWindow(self.write, owner.clock)
        """The flow control for bulk data."""
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # The transports of uvloop do not inherit from it.

    def data_received(self, data: bytes) -> None:
        owner = self._owner
        owner.bytes_received += len(data)
        try:
            for frame in self._reader.feed(data):
                owner.frames_received += 1
                self._receive(frame)
        except (MalformedFrame, PeerRejected) as error:
            self._record_rejection(other_protocol(data) or str(error))
            self.close()

    @abstractmethod
    def _receive(self, frame: Frame) -> None:
        """Handle one frame. Raises MalformedFrame or PeerRejected."""

    @abstractmethod
    def _record_rejection(self, why: str) -> None:
        """Report why this node does not accept the connection."""

    def _receive_flow_control(self, frame: Frame) -> None:
        """Acknowledge a mark, which is a position in the peer's stream, or record the peer's acknowledgement of one."""
        if frame.HasField("mark"):
            self.write(encode(Frame(acknowledged=frame.mark)))
            self._window.peer_position = frame.mark
        elif frame.HasField("acknowledged"):
            self._window.acknowledge(frame.acknowledged)

    def write(self, frame: bytes) -> bool:
        """Write a frame. Return False if it was lost, which happens only together with the connection."""
        if self._transport is None or self._transport.is_closing():
            return False
        if self._transport.get_write_buffer_size() > UNSENT_BYTES_MAX:
            self.close()
            return False
        self._transport.write(frame)
        self._owner.frames_sent += 1
        self._owner.bytes_sent += len(frame)
        return True

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def check_name(self, node: str) -> None:
        """Raise PeerRejected if the peer has a certificate that is not for `node`."""
        certificate = None if self._transport is None else self._transport.get_extra_info("peercert")
        if certificate is None:
            return

        names = names_in(certificate)
        if node not in names:
            raise PeerRejected(
                f"the peer's certificate is for {', '.join(sorted(names)) or 'no name'}, not for {printable(node)}: "
                f"install a certificate that includes the node's name on {printable(node)}"
            )


class _Dialed(_Connection):
    """A connection that this node opened."""

    def __init__(self, owner: ConnectionOwner) -> None:
        super().__init__(owner)
        self.ended = asyncio.Event()
        self.error: Exception | None = None
        """The error that ended the connection, if any."""

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self.error = self.error or error
        self.ended.set()

    def _record_rejection(self, why: str) -> None:
        self.error = self.error or PeerRejected(why)


class ProbeConnection(_Dialed):
    """A connection that exchanges one Hello with whichever node listens at an address."""

    response: Frame | None = None

    def _receive(self, frame: Frame) -> None:
        if frame.HasField("hello"):
            self.check_name(frame.hello.self.node)
            with suppress(PeerRejected):
                self._owner.handler.on_hello(frame.hello)
        if self.response is None:
            self.response = frame
        self.close()


class Outgoing(_Dialed):
    """The connection on which this node sends to one peer."""

    def __init__(self, owner: ConnectionOwner, node: str, address: Address) -> None:
        super().__init__(owner)
        self.rpc = RpcClient(node, self, owner.clock)
        self._node = node
        self._address = address
        self.queue = SendQueue(self._window, owner.clock, partial(owner.handler.sequence, node), self.rpc.flush_soon)

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        self.queue.clear()

    @property
    def has_queued_requests(self) -> bool:
        return REQUESTS in self.queue.lanes

    def send_requests(self, frame: Frame, size: int) -> None:
        self.queue.send(REQUESTS, frame, size)

    def say_hello(self) -> None:
        frame = Frame(hello=self._owner.handler.hello())
        frame.hello.receiver = self._node
        self.write(encode(frame))

    def _receive(self, frame: Frame) -> None:
        if frame.responses:
            self.rpc.receive(frame)
        elif frame.HasField("fragment"):
            whole = self._reassembler.add(frame.fragment)
            if whole is not None:
                self.rpc.receive(whole)
        elif frame.HasField("hello") or frame.rejection:
            self._receive_hello_response(frame)
        else:
            self._receive_flow_control(frame)

    def _receive_hello_response(self, frame: Frame) -> None:
        handler = self._owner.handler
        rejection = printable(frame.rejection)
        peer = None
        if frame.HasField("hello"):  # Even the Hello of a node that rejects this one may have a newer directory.
            self.check_name(frame.hello.self.node)
            try:
                peer = handler.on_hello(frame.hello)
            except PeerRejected as error:
                rejection = rejection or str(error)
        if rejection or peer is None or peer.name != self._node:
            raise PeerRejected(rejection or f"the node at this address is not the admitted node {self._node}")

        if self.peer is None:
            self._window.probe()
        self.peer = peer
        handler.on_connected(self._node, self._address)


class Incoming(_Connection):
    """A connection that another node opened.

    It is in one of these states:

        new         `peer` is None. The first frame must be a Hello.
        accepted    `peer` is set, and all frames are handled.
        closing     `_is_closing` is set, because a probe or a rejected Hello has been answered. Frames are ignored.
        dismissed   `_is_dismissed` is set as well. Only RPCs and flow control are still handled.

    In the last two states, `peer` is None. Handling a Hello can itself dismiss the connection, because the Hello may
    carry a directory that removes its sender. The state is therefore checked again afterwards.
    """

    def __init__(self, owner: ConnectionOwner) -> None:
        super().__init__(owner)
        self._rpc = RpcServer(owner.serve, self, owner.serve_unary)
        self._queue = SendQueue(self._window, owner.clock)
        self._is_closing = False
        """Whether the last Hello or rejection has been sent. The connection is closed `CLOSING_S` later."""
        self._is_dismissed = False
        """Whether the connection is closing because its peer is no longer admitted."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._owner.incoming[self] = None

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._owner.incoming.pop(self, None)
        self._rpc.close()
        self._queue.clear()

    @property
    def unsent_bytes(self) -> int:
        return self._queue.queued_bytes

    def send_responses(self, lane: int, frame: Frame, size: int) -> None:
        if self._queue.queued_bytes > UNSENT_BYTES_MAX:
            self.close()
        else:
            self._queue.send(lane, frame, size)

    def dismiss(self) -> None:
        """Stop accepting the peer, and send it the directory that says why. Its requests in flight may still finish."""
        self._is_dismissed = True
        self._send_last_response(Frame(hello=self._owner.handler.hello()))

    def _receive(self, frame: Frame) -> None:
        if frame.HasField("fragment") and (self.peer is not None or self._is_dismissed):
            whole = self._reassembler.add(frame.fragment)
            if whole is None:
                return
            # A frame gets its sequence number when it is written, so only the fragments carry one.
            whole.sequence = frame.sequence
            frame = whole

        if frame.HasField("hello") and not self._is_closing:
            self._receive_hello(frame.hello)
        if self._is_closing:
            if self._is_dismissed:  # A removed node may finish its requests, but takes no part in consensus.
                self._rpc.receive(frame)
                self._receive_flow_control(frame)
            return
        if self.peer is None:
            raise MalformedFrame("the peer sent messages before a hello: check that it is an Ostraka node")

        if frame.messages:
            self._owner.handler.on_messages(self.peer, frame.messages, frame.sequence)
        elif frame.HasField("report"):
            if frame.sequence:  # It is 0 while the peer opens its log.
                self._owner.handler.on_sequence(self.peer, frame.sequence)
            for listener in self._owner.report_listeners:
                listener(self.peer, frame.report)
        elif frame.requests or frame.cancellations:
            self._rpc.receive(frame)
        else:
            self._receive_flow_control(frame)

    def _receive_hello(self, hello: Hello) -> None:
        handler = self._owner.handler
        # Only the first Hello of a connection gets a response. A probe does not know who listens, so it names nobody.
        expects_response = self.peer is None
        is_probe = expects_response and not hello.receiver
        try:
            peer = self._accept(hello)
        except PeerRejected as error:
            if self._is_dismissed:  # The directory in this very Hello has removed its sender.
                return
            if not expects_response:
                raise
            self._send_rejection(error, is_probe=is_probe)
            return

        if is_probe:
            self._send_last_response(Frame(hello=handler.hello()))
            return
        if self._is_closing:
            return

        self.peer = peer
        if expects_response:
            self._owner.on_incoming(peer.name)
            self.write(encode(Frame(hello=handler.hello())))
            self._window.probe()

    def _send_rejection(self, error: PeerRejected, *, is_probe: bool) -> None:
        may_exchange_hellos = isinstance(error, NotAdmitted)

        # A pending node probes every second, which is neither counted nor logged.
        if not (may_exchange_hellos and is_probe):
            self._record_rejection(str(error))

        hello = self._owner.handler.hello() if may_exchange_hellos else None
        self._send_last_response(Frame(hello=hello, rejection=str(error)))

    def _accept(self, hello: Hello) -> NodeRecord:
        handler = self._owner.handler
        self.check_name(hello.self.node)
        peer = handler.on_hello(hello)
        if hello.receiver not in ("", handler.node):
            raise NotAdmitted(
                f"node {peer.name} expected node {hello.receiver} at this address, but reached node {handler.node}: "
                "if this persists, correct the member addresses"
            )
        return peer

    def _send_last_response(self, response: Frame) -> None:
        """Send a last Hello or rejection. Closing the connection immediately could discard it."""
        self.peer = None
        self._is_closing = True
        self.write(encode(response))
        clock = self._owner.clock
        clock.call_at(clock.now() + CLOSING_S, self.close)

    def _record_rejection(self, why: str) -> None:
        self._owner.refused += 1
        address = None if self._transport is None else self._transport.get_extra_info("peername")
        host = str(address[0]) if address else ""
        if why and self._owner.log_limiter.is_due(host, why):
            log.warning("replica connection refused", extra=fields(peer=str(address), why=why))
