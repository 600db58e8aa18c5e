"""Simulated gRPC between clients and nodes, which replaces `ostraka._transport.grpc` and the server's contexts.

Every message is serialized and parsed. HTTP/2 itself is not simulated, but its ordering and its ways of ending a stream
are.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from ostraka._transport import TransportError, http2
from ostraka._transport.frames_pb2 import ExchangeRequest, ExchangeResponse
from ostraka._util.background import forget_cancellation
from ostraka.errors import Status, to_wire
from ostraka.v1.exchange_pb2 import Error
from ostraka_server.api.grpc.context import RpcAborted
from ostraka_server.api.grpc.interceptor import lenient
from tests.simulation.stack.simulator.process import Process, resolve
from tests.simulation.stack.simulator.tcp import Line

if TYPE_CHECKING:
    from tests.simulation.stack.simulator.network import Host, Wires

SILENCE_TIMEOUT_S = 7.0
"""Matches the keepalive of `ostraka._transport.grpc`: 5 s of silence, then 2 s without a response."""

WINDOW_BYTES = 4096
"""The flow-control window of a stream. It is smaller than gRPC's, to match the small responses.

Runs with sites use the SDK's real window, because this one would allow only one response per round trip.
"""

UNSENT_BYTES_MAX = 192 << 10
"""In runs with sites, a sender waits while this much is not transmitted, as it does for asyncio and the kernel."""
DRAIN_POLL_S = 0.005

_parse: Final = lenient(ExchangeRequest.FromString, "ostraka.v1.ExchangeRequest")


def _unavailable(why: str) -> Error:
    return to_wire(Status.UNAVAILABLE, why)


class Credentials(NamedTuple):
    """The credentials that a client presents when it starts an RPC."""

    token: str | None = None
    certificate: tuple[str, ...] = ()
    """The DNS names in the client's certificate. Without names, the client has no certificate."""
    port: int = 1
    """The client's port, by which a node distinguishes its connections."""


class RpcContext:
    """The part of a `Context` that describes the caller and the status of an RPC."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._code: Status | None = None

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        token = self._credentials.token
        return () if token is None else (("authorization", f"Bearer {token}"),)

    def peer_identities(self) -> list[bytes] | None:
        return [name.encode() for name in self._credentials.certificate] or None

    def auth_context(self) -> dict[str, list[bytes]]:
        names = self.peer_identities()
        certificate = {"x509_subject_alternative_name": names, "peer_dns": names} if names else {}
        return {"transport_security_type": [b"ssl"], **certificate}

    def peer(self) -> str:
        return f"ipv4:127.0.0.1:{self._credentials.port}"

    def code(self) -> Status | None:
        return self._code

    def time_remaining(self) -> float | None:
        return None


class ClientWire:
    """A simulated process's implementation of `ostraka._transport.Transport`."""

    def __init__(self, me: int, process: Process, wires: Wires) -> None:
        self._me = me
        self._process = process
        self._wires = wires
        self._open: dict[Connection, None] = {}
        self.tried = Counter[str]()
        """The number of attempts to open a stream, by address."""
        self.unary_calls = 0
        """The number of unary RPCs that wait for their responses."""
        self.certificate: tuple[str, ...] = ()
        """The names in the client certificate that each RPC presents."""

    async def open(self, address: str, token: str | None = None) -> Connection:
        self.tried[address] += 1
        connection = Connection(self._me, self._process, self._wires.hosts[address], self._wires, self._open)
        try:
            await connection.connect(Credentials(token, self.certificate, self._me))
        except asyncio.CancelledError:
            connection.close()
            raise
        return connection

    async def unary(self, address: str, method: str, request: bytes, timeout: float, token: str | None = None) -> bytes:
        host = self._wires.hosts[address]
        lines = self._wires.lines
        back = Line(lines, (host.number, self._me), lambda: self._process, silence_timeout_s=SILENCE_TIMEOUT_S)
        there = Line(lines, (self._me, host.number), lambda: host.process, silence_timeout_s=SILENCE_TIMEOUT_S)

        outcome: asyncio.Future[bytes | Error] = asyncio.get_running_loop().create_future()
        context = UnaryContext(host, back, outcome, timeout, Credentials(token, self.certificate, self._me))
        there.send(method, request, lambda data: context.arrive(method, data))

        clock = self._process.clock
        timeout_error = to_wire(Status.DEADLINE_EXCEEDED, f"no answer within {timeout} s")
        timer = clock.call_at(clock.now() + timeout, lambda: resolve(outcome, timeout_error))
        self.unary_calls += 1
        try:
            result = await outcome
        finally:
            self.unary_calls -= 1
            timer.cancel()
        if isinstance(result, Error):
            raise TransportError(result)
        return result

    async def close(self) -> None:
        for connection in tuple(self._open):
            connection.close()

    def read(self, *, is_reading: bool) -> None:
        """Resume or stop reading from all open connections."""
        for connection in self._open:
            connection.read(is_reading=is_reading)

    @property
    def is_reading(self) -> bool:
        """Whether the client reads from all its open connections."""
        return all(connection.is_reading for connection in self._open)


class Connection:
    """The client's end of an Exchange stream. See `ostraka._transport.Stream`."""

    def __init__(self, me: int, process: Process, host: Host, wires: Wires, among: dict[Connection, None]) -> None:
        """Create the end of client number `me`. While it is open, it is in `among`, with the client's others."""
        self.window_bytes = WINDOW_BYTES if wires.lines.sites.usual is None else http2.WINDOW_BYTES
        self._process = process
        self._host = host
        self._wires = wires
        self._among = among
        self._inbox: asyncio.Queue[bytes | Error] = asyncio.Queue()
        self._over: Error | None = None
        """The error with which the stream has ended."""
        self._opened = asyncio.Event()
        self._reads = asyncio.Event()
        self._reads.set()
        self._server: ExchangeContext | None = None

        there, back = (me, host.number), (host.number, me)
        self._to = Line(wires.lines, there, lambda: host.process, silence_timeout_s=SILENCE_TIMEOUT_S, lost=self._lost)
        self._from = Line(wires.lines, back, lambda: process, silence_timeout_s=SILENCE_TIMEOUT_S, lost=self._lost)

    async def connect(self, credentials: Credentials) -> None:
        """Return once the node has the stream. Raises TransportError."""
        self._wires.connections[self] = None
        self._among[self] = None
        self._to.send("open", b"", lambda _: self._arrive(credentials))
        await self._opened.wait()
        self._check()

    async def send(self, frame: bytes) -> None:
        self._check()
        self._to_server("calls", frame, lambda server, data: server.take(data))
        while self._wires.lines.sites.usual is not None and self._to.unsent > UNSENT_BYTES_MAX:
            await self._process.clock.sleep(DRAIN_POLL_S)
            self._check()

    async def receive(self) -> bytes:
        await self._reads.wait()
        item = await self._inbox.get()
        if isinstance(item, bytes):
            self._update_window(len(item))
            return item
        raise TransportError(item)

    def read(self, *, is_reading: bool) -> None:
        """Resume or stop reading. While the client does not read, the node must buffer its responses."""
        if is_reading:
            self._reads.set()
        else:
            self._reads.clear()

    @property
    def is_reading(self) -> bool:
        return self._reads.is_set()

    def _update_window(self, size: int) -> None:
        """Return bytes to the flow-control window. A message is sent only if the server is waiting for the window."""
        server = self._server
        if server is not None and server.has_window:
            server.unread_bytes -= size
        else:
            self._to_server("window", b"", lambda server, _: server.extend_window(size))

    def close(self) -> None:
        if self._over is None and self._process.alive:
            self._end(_unavailable("closed on this side"))
            self._to_server("close", b"", lambda server, _: server.cancel())

    # Events from the server

    def reply(self, frame: bytes) -> None:
        """Receive a frame from the server."""
        if self._over is None:
            self._inbox.put_nowait(frame)

    def server_ended(self, error: Error) -> None:
        """Report the end of the server's handler to the client."""
        self._from.send("end", error.SerializeToString(), lambda _: self._end(error))

    def process_died(self, process: Process, *, silently: bool) -> None:
        """Handle the death of a process at either end. A host that has lost power sends no reset."""
        if process is self._process:
            self._end(_unavailable("died"))
            if not silently:
                self._to_server("reset", b"", lambda server, _: server.cancel())
        elif self._server is not None and self._server.process is process and not silently:
            self._from.send("reset", b"", lambda _: self._end(_unavailable("connection reset by peer")))

    def host_died(self, number: int) -> None:
        """Break the connection if one of its ends is on the host that has died."""
        if number in self._to.link:
            self._lost()

    def to_client(self, what: str, data: bytes) -> None:
        """Send bytes to the client."""
        self._from.send(what, data, self.reply)

    def _arrive(self, credentials: Credentials) -> None:
        if self._host.process is None:
            self._from.send("refuse", b"", lambda _: self._end(_unavailable("connection refused")))
            return

        # The stream stays with this process, and must not reach a later one on the same host.
        process = self._host.process
        self._to.receiver = lambda: process
        self._server = ExchangeContext(self, self._host, credentials)
        self._from.send("opened", b"", lambda _: self._opened.set())

    def _lost(self) -> None:
        """Break the connection, as the keepalives of both ends would."""
        self._to.broken = self._from.broken = True
        self._end(_unavailable("keepalive: no answer"))
        if self._server is not None:
            self._server.cancel()

    def _end(self, error: Error) -> None:
        if self._over is None:
            del self._wires.connections[self]
            self._among.pop(self, None)
            self._over = error
            self._inbox.put_nowait(error)
            self._opened.set()

    def _check(self) -> None:
        if self._over is not None:
            raise TransportError(self._over)

    def _to_server(self, what: str, data: bytes, act: Callable[[ExchangeContext, bytes], object]) -> None:
        """Send bytes, and call `act` when they arrive, unless the server has refused the stream."""

        def arrive(received: bytes) -> None:
            if self._server is not None:
                act(self._server, received)

        self._to.send(what, data, arrive)


class Aborted(RpcAborted):
    """The exception that `abort` raises in a handler."""


def error_of(code: Status, message: str, metadata: Iterable[tuple[str, bytes]]) -> Error:
    """Return the error that a client receives when a handler calls `abort` with these arguments."""
    error = Error(code=code.value, message=message)
    for _, detail in metadata:
        error.detail.MergeFromString(detail)
    return error


class ExchangeContext(RpcContext):
    """The server's end of a stream. It implements the part of `grpc.aio.ServicerContext` that Exchange uses."""

    def __init__(self, connection: Connection, host: Host, credentials: Credentials) -> None:
        super().__init__(credentials)
        assert host.process is not None
        self.process = host.process
        self._connection = connection
        self._inbox: asyncio.Queue[Any] = asyncio.Queue()
        self._error = _unavailable("the stream ended")
        self._window_open = asyncio.Event()
        self.unread_bytes = 0
        """The number of bytes that the client has not read yet."""
        self._task = host.start_exchange(self)
        self._task.add_done_callback(self._ended)

    def take(self, frame: bytes) -> None:
        """Receive a frame from the client."""
        if self.process.alive:
            self._inbox.put_nowait(_parse(frame))

    def cancel(self) -> None:
        """Cancel the handler, because the client is gone."""
        self._task.cancel()

    async def read(self) -> Any:
        return await self._inbox.get()

    async def write(self, response: ExchangeResponse) -> None:
        while not self.has_window:
            self._window_open.clear()
            await self._window_open.wait()
        if self.process.alive:
            data = response.SerializeToString()
            self.unread_bytes += len(data)
            self._connection.to_client("replies", data)

    @property
    def has_window(self) -> bool:
        """Whether the next message may be sent."""
        return self.unread_bytes < self._connection.window_bytes

    def extend_window(self, size: int) -> None:
        """Record that the client has read `size` bytes."""
        self.unread_bytes -= size
        self._window_open.set()

    async def abort(self, code: Status, message: str, metadata: Iterable[tuple[str, bytes]] = ()) -> None:
        self._code, self._error = code, error_of(code, message, metadata)
        raise Aborted

    def _ended(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            forget_cancellation(task)  # The real engine catches that exception.
        else:
            error = task.exception()
            if error is not None and not isinstance(error, Aborted):
                raise error
        if self.process.alive:
            self._connection.server_ended(self._error)


class UnaryContext(RpcContext):
    """The server's context of a unary call."""

    def __init__(
        self, host: Host, back: Line, outcome: asyncio.Future[bytes | Error], timeout: float, credentials: Credentials
    ) -> None:
        super().__init__(credentials)
        self._host = host
        self._back = back
        self._outcome = outcome
        self._timeout = timeout

    def arrive(self, method: str, request: bytes) -> None:
        """Start the handler, or refuse the connection if the host is down."""
        if self._host.process is None:
            self.finish(_unavailable("connection refused"))
        else:
            self._host.start_unary(method, request, self)

    def time_remaining(self) -> float:
        return self._timeout

    async def abort(self, code: Status, message: str, metadata: Iterable[tuple[str, bytes]] = ()) -> None:
        self._code = code
        self.finish(error_of(code, message, metadata))
        raise Aborted

    def finish(self, result: bytes | Error) -> None:
        """Send the response, or the error."""
        data = result if isinstance(result, bytes) else result.SerializeToString()
        self._back.send("response", data, lambda _: resolve(self._outcome, result))
