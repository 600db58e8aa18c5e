"""Simulated connections between replicas, which replace `ostraka_server.routing.peers.sockets`."""

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.config import Address
from ostraka_server.routing.peers.frames import FrameReader
from ostraka_server.routing.peers.sockets import CONNECT_TIMEOUT_S, UNACKNOWLEDGED_MAX_MS, Listener
from ostraka_server.rules.commands.table import SPECS
from tests.simulation.recorder import Link
from tests.simulation.stack.simulator.message_text import describe
from tests.simulation.stack.simulator.process import Process, resolve
from tests.simulation.stack.simulator.storage import Interrupted
from tests.simulation.stack.simulator.tcp import Line

if TYPE_CHECKING:
    from tests.simulation.stack.simulator.network import Host, Wires


_STEPS = {name for name, spec in SPECS.items() if spec.internal}

SILENCE_TIMEOUT_S = UNACKNOWLEDGED_MAX_MS / 1000


class End(asyncio.Transport):
    """An end of a connection. It must be created in the process that owns it."""

    def __init__(
        self,
        wires: Wires,
        process: Process,
        protocol: asyncio.Protocol,
        line: Line,
        host: Host,
    ) -> None:
        """`line` leads to the other end, and `host` runs the process."""
        super().__init__()
        self.process = process
        self.other: End | None = None
        self._wires = wires
        self._protocol = protocol
        self._line = line
        self._host = host
        self._over = False
        wires.connections[self] = None
        protocol.connection_made(self)

    @property
    def link(self) -> Link:
        """The numbers of this end's host and of the other one."""
        return self._line.link

    @property
    def _peer_number(self) -> int:
        _, target = self._line.link
        return target

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._over or not self.process.alive or self._host.boundary("before sending"):
            return
        self._wires.frames.send(*self._line.link, Letter(self, bytes(data)))
        self._host.boundary("after sending")

    def post(self, data: bytes) -> None:
        """Send bytes on the line."""
        self._line.send("frame", data, self._deliver_to_other)

    def _deliver_to_other(self, data: bytes) -> None:
        if self.other is not None:
            self.other.receive(data)

    def receive(self, data: bytes) -> None:
        """Receive bytes from the other end."""
        if not self._over:
            try:
                self._protocol.data_received(data)
            except Interrupted as crash:  # A node creates its log when a Hello admits it.
                self._host.interrupted(crash)

    def is_closing(self) -> bool:
        return self._over

    def get_write_buffer_size(self) -> int:
        sites = self._wires.lines.sites
        hidden_bytes = 0 if sites.usual is None else sites.route(self.link).distance.proxy_bytes
        return max(0, self._line.unsent - hidden_bytes)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return str(self._peer_number) if name == "peername" else default

    def abort(self) -> None:
        if not self._over and self.process.alive:
            self._reset()
            self.end()

    def _reset(self) -> None:
        self._line.send("reset", b"", lambda _: self._end_other())

    def _end_other(self) -> None:
        if self.other is not None:
            self.other.end()

    def end(self) -> None:
        """Close this end of the connection."""
        if not self._over:
            self._over = True
            del self._wires.connections[self]
            if self.process.alive:
                asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)

    def process_died(self, process: Process, *, silently: bool) -> None:
        """The operating system resets the connections of a process that died; a machine that lost power does not."""
        if process is self.process and not self._over:
            if not silently:
                self._reset()
            self.end()

    def host_died(self, number: int) -> None:
        """Close this end if its peer is on the host that has died."""
        if self._peer_number == number:
            self.end()


class Letter:
    """A frame of a connection, as a message that the network may lose, duplicate or delay."""

    __slots__ = ("data", "end")

    def __init__(self, end: End, data: bytes) -> None:
        self.end = end
        self.data = data

    def __str__(self) -> str:
        return describe("frame", self.data)

    @property
    def relies_on_tcp(self) -> bool:
        """Whether the frame carries requests, cancellations, responses or a fragment."""
        return any(
            frame.requests or frame.cancellations or frame.responses or frame.HasField("fragment")
            for frame in FrameReader().feed(self.data)
        )

    @property
    def has_steps(self) -> bool:
        """Whether the frame carries a step of two-phase commit, or the result of one."""
        (frame,) = FrameReader().feed(self.data)
        results = (Reply.FromString(response.reply).WhichOneof("result") for response in frame.responses)
        return any(request.internal for request in frame.requests) or any(result in _STEPS for result in results)

    @property
    def controls_connection(self) -> bool:
        """Whether the frame carries a handshake or flow control, which a connection must never lose."""
        fields = "hello", "mark", "acknowledged"
        return any(frame.HasField(field) for frame in FrameReader().feed(self.data) for field in fields)


class ProcessSockets:
    """A simulated process's implementation of `ostraka_server.routing.peers.sockets.Sockets`."""

    def __init__(self, me: Host, process: Process, wires: Wires) -> None:
        self._me = me
        self._process = process
        self._wires = wires

    async def listen(self, make: Callable[[], asyncio.Protocol], address: Address) -> Listener:
        listener = self._me.listener = SimulatedListener(self._me, self._process, make, address)
        return listener

    async def resolve(self, host: str) -> Sequence[str]:
        return (host,)

    async def connect[P: asyncio.Protocol](self, make: Callable[[], P], address: Address) -> P:
        host = self._wires.hosts[address.host]
        made: asyncio.Future[P] = asyncio.get_running_loop().create_future()
        attempt = _Attempt(self._wires, self._me, self._process, host, make, made)
        attempt.begin()
        clock = self._process.clock
        timer = clock.call_at(clock.now() + CONNECT_TIMEOUT_S, lambda: attempt.fail(TimeoutError("no response")))
        try:
            return await made
        finally:
            timer.cancel()


class SimulatedListener:
    """See `ostraka_server.routing.peers.sockets.Listener`."""

    def __init__(self, host: Host, process: Process, make: Callable[[], asyncio.Protocol], address: Address) -> None:
        self.address = address
        self.process = process
        self.make = make
        self._host = host

    def close(self) -> None:
        if self._host.listener is self:
            self._host.listener = None


class _Attempt:
    """A connection that is being made."""

    def __init__[P: asyncio.Protocol](
        self,
        wires: Wires,
        me: Host,
        process: Process,
        host: Host,
        make: Callable[[], P],
        made: asyncio.Future[P],
    ) -> None:
        self._wires = wires
        self._process = process
        self._me = me
        self._host = host
        self._make = make
        self._made: asyncio.Future[Any] = made
        there, back = (me.number, host.number), (host.number, me.number)
        self._to = Line(wires.lines, there, lambda: host.process, silence_timeout_s=SILENCE_TIMEOUT_S, lost=self._lost)
        self._from = Line(wires.lines, back, lambda: process, silence_timeout_s=SILENCE_TIMEOUT_S, lost=self._lost)
        self._ends: list[End] = []

    def begin(self) -> None:
        self._to.send("connect", b"", lambda _: self._arrive())

    def _arrive(self) -> None:
        listener = self._host.listener
        if listener is None or listener.process is not self._host.process:
            self._from.send("refuse", b"", lambda _: self.fail(ConnectionRefusedError("connection refused")))
            return

        # The connection stays with this process, and must not reach a later one on the same host.
        process = listener.process
        self._to.receiver = lambda: process
        theirs = End(self._wires, process, listener.make(), self._from, self._host)
        self._ends.append(theirs)
        self._from.send("connected", b"", lambda _: self._connected(theirs))

    def _connected(self, theirs: End) -> None:
        protocol = self._make()
        ours = End(self._wires, self._process, protocol, self._to, self._me)
        self._ends.append(ours)
        ours.other, theirs.other = theirs, ours
        if self._made.done():  # The caller has stopped waiting.
            ours.abort()
        resolve(self._made, protocol)

    def _lost(self) -> None:
        """Break the connection at both ends, because nothing got through in time."""
        self._to.broken = self._from.broken = True
        for end in self._ends:
            end.end()
        self.fail(TimeoutError("nothing got through"))

    def fail(self, error: OSError) -> None:
        if not self._made.done():
            self._made.set_exception(error)
