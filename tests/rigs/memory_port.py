"""The built-in RPC engine without sockets and in virtual time, so that a test controls every read and every timer.

port = MemoryPort(clock)
client = await port.client()
assert (await client.call(UNARY, b"hello")).messages == [b"hello"]
await port.close()
"""

import asyncio
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping
from types import SimpleNamespace
from typing import Any

from ostraka._util.clock import Clock
from ostraka.errors import Status
from ostraka_server.api.capacity import LongRpcs
from ostraka_server.api.grpc.builtin.connection import GrpcConnection
from ostraka_server.api.grpc.builtin.guest import Guest
from ostraka_server.api.grpc.builtin.server import BuiltinServer
from ostraka_server.api.grpc.context import END
from ostraka_server.api.grpc.handlers import Handler, Handlers, in_service
from ostraka_server.api.grpc.interceptor import NATIVE, Interceptor, RpcStats
from ostraka_server.api.grpc.policy import native_policy
from ostraka_server.base.config import Limits
from ostraka_server.replica.calls.unsent import UnsentResponses
from tests.rigs.http2_client import Http2Client

UNARY, UPLOAD, DOWNLOAD, CHAT = METHODS = tuple(f"/t.T/{name}" for name in ("Unary", "Upload", "Download", "Chat"))

READ_BYTES = 256 << 10
"""The largest read of an event loop."""

WRITE_BUFFER_BYTES = 64 << 10
"""The size of the unread output above which a transport asks its protocol to pause."""

SLEEP_S = 1.0


class Service:
    """Has a method of each kind. A response repeats its request, unless the request starts with one of these letters.

    `s` sleeps for `SLEEP_S`. `a` aborts, with the request as the message and as a trailer.
    `k` responds with as many KiB as the next byte states, and counts as a read. `w` does the same as a write.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.requests = self.largest_request = self.sleeping = 0
        self.metadata: Counter[object] = Counter()
        """The metadata of all RPCs whose handlers have started."""

    def handlers(self) -> Handlers:
        handlers = {
            "Unary": Handler(self._unary),
            "Upload": Handler(self._upload, streams_requests=True),
            "Download": Handler(self._download, streams_responses=True),
            "Chat": Handler(self._chat, streams_requests=True, streams_responses=True),
        }
        return in_service("t.T", handlers)

    async def _respond(self, request: bytes, context: Any) -> bytes:
        self.requests += 1
        self.largest_request = max(self.largest_request, len(request))
        match request[:1]:
            case b"s":
                self.sleeping += 1
                try:
                    await self._clock.sleep(SLEEP_S)
                finally:
                    self.sleeping -= 1
            case b"a":
                message = request[1:5000].decode("latin-1")
                await context.abort(Status.ABORTED, message, [("x-bin", request[:20_000])])
            case b"k" | b"w":
                size_kib = int.from_bytes(request[1:2])
                return bytes(size_kib << 10)
        return request

    def _start(self, context: Any) -> None:
        self.metadata[tuple(context.invocation_metadata())] += 1

    async def _unary(self, request: bytes, context: Any) -> bytes:
        self._start(context)
        return await self._respond(request, context)

    async def _upload(self, requests: AsyncIterator[bytes], context: Any) -> bytes:
        self._start(context)
        size = 0
        async for request in requests:
            size += len(await self._respond(request, context))
        return b"%d" % size

    async def _download(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        self._start(context)
        for _ in range(3):
            yield await self._respond(request, context)

    async def _chat(self, requests: object, context: Any) -> None:
        self._start(context)
        context.add_done_callback(lambda _: None)
        while (request := await context.read()) is not END:
            await context.write(await self._respond(request, context))


class MemorySocket:
    """The transport of a `GrpcConnection`. It delivers the client's bytes with one read per loop iteration."""

    def __init__(self, connection: asyncio.Protocol) -> None:
        self.connection: Any = connection
        """The server's side, or None when the socket is closed."""
        self.unread = bytearray()
        """What the client has written and the server has not read."""
        self.read_size: Callable[[], int] = lambda: READ_BYTES
        self._is_paused = self._is_read_due = self._is_closing = self._has_written_eof = False

        # A reader pauses its transport at twice its limit. That stands for a full write buffer at the server.
        self._reader = asyncio.StreamReader(WRITE_BUFFER_BYTES // 2)
        backpressure: Any = SimpleNamespace(
            pause_reading=lambda: self.connection and self.connection.pause_writing(),
            resume_reading=lambda: self.connection and self.connection.resume_writing(),
        )
        self._reader.set_transport(backpressure)

        writer = SimpleNamespace(write=self._send, is_closing=self.is_closing)
        self.ends: tuple[asyncio.StreamReader, Any] = (self._reader, writer)
        """The client's reader and writer."""
        connection.connection_made(self)

    def write(self, data: bytes) -> None:
        assert not self._has_written_eof, "the server wrote after the end of its output"
        self._reader.feed_data(data)

    def write_eof(self) -> None:
        self._has_written_eof = True
        self._reader.feed_eof()

    def can_write_eof(self) -> bool:
        return True

    def set_protocol(self, protocol: asyncio.Protocol) -> None:
        self.connection = protocol

    def get_extra_info(self, name: str) -> object:
        return ("127.0.0.1", 1) if name == "peername" else None

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        self._read_soon()

    def is_closing(self) -> bool:
        return self._is_closing

    def abort(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            asyncio.get_running_loop().call_soon(self._lose)

    close = abort

    def _lose(self) -> None:
        connection, self.connection = self.connection, None
        self.write_eof()
        connection.connection_lost(None)

    def _send(self, data: bytes) -> None:
        self.unread += data
        self._read_soon()

    def _read_soon(self) -> None:
        if self.unread and not self._is_read_due:
            self._is_read_due = True
            asyncio.get_running_loop().call_soon(self._read)

    def _read(self) -> None:
        self._is_read_due = False
        if not self._is_paused and not self._is_closing:
            data = bytes(self.unread[: self.read_size()])
            del self.unread[: len(data)]
            self.connection.data_received(data)
            self._read_soon()


class MemoryPort:
    """A server with a `Service`. The clock must be a `VirtualClock`."""

    def __init__(self, clock: Clock, limits: Limits | None = None, guest: Guest | None = None) -> None:
        limits = limits or Limits()
        self.clock = clock
        self.service = Service(clock)
        self.unsent = getattr(guest, "unsent", None) or UnsentResponses(limits.unsent_bytes_max, clock)
        self.stats = RpcStats()

        conventions = NATIVE._replace(is_read=lambda method, request: method == UNARY and request[:1] == b"k")
        self._interceptor = Interceptor(
            limits.requests_allowed,
            clock,
            self.stats,
            conventions=conventions,
            long_rpcs=LongRpcs(limits),
            unsent=self.unsent,
        )
        self._interceptor.register(self.service.handlers())

        # The event loop runs a timer up to a nanosecond early, which the production clock never does.
        punctual: Any = SimpleNamespace(now=clock.now, call_at=lambda when, call: clock.call_at(when + 2e-9, call))
        self.server = BuiltinServer(self._interceptor, limits, native_policy(limits), punctual, guest=guest)
        self.server.random.seed(0)
        self.sockets: list[MemorySocket] = []
        self._totals_at_start = self.totals()

    def connect(self, tls: ssl.SSLContext | None = None) -> MemorySocket:
        peer = f"ipv4:127.0.0.1:{len(self.sockets) + 1}"
        socket = MemorySocket(GrpcConnection(self.server, peer, tls))
        self.sockets.append(socket)
        return socket

    async def client(self, settings: Mapping[int, int] | None = None) -> Http2Client:
        """Connect a client and exchange settings. Its socket is the last of `sockets`."""
        client = Http2Client(*self.connect().ends)
        await client.handshake(settings)
        return client

    async def settle(self) -> None:
        """Wait until the event loop is idle, because only then does virtual time advance."""
        await self.clock.sleep(1e-6)

    async def close(self) -> None:
        """Close all sockets, and check that the server's totals have returned to their initial values."""
        for socket in self.sockets:
            socket.abort()
        await self.settle()
        assert self.totals() == self._totals_at_start, f"the server's totals are {self.totals()}"

    def totals(self) -> dict[str, int]:
        """Return every counter of the server and the size of each of its sets, so that new ones are checked too."""
        found = {"running": self._interceptor.running}
        found["unsent bytes"] = self.unsent.size
        found["backlogs"] = len(self.unsent._sending) + len(self.unsent._unary_backlogs) + bool(self.unsent._waiting)
        for name, value in vars(self.server).items():
            if isinstance(value, int):
                found[name] = value
            elif isinstance(value, set):
                found[name] = len(value)
            elif isinstance(value, asyncio.Lock):
                found[name] = value.locked()
        return found
