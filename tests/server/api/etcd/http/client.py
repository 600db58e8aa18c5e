"""An HTTP client that is connected to the JSON port through memory, and parses responses without h11."""

import asyncio
import json
from base64 import b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ostraka_server.api.http.server import HttpServer

HIGH_WATER_BYTES = 64 << 10


def b64(data: bytes) -> str:
    return b64encode(data).decode()


def request(path: str, body: object = b"", headers: Mapping[str, str] | None = None, method: str = "POST") -> bytes:
    """Return a request. A body of None means that chunks follow, and one that is not bytes is encoded as JSON."""
    content = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
    framing = {"Transfer-Encoding": "chunked"} if body is None else {"Content-Length": str(len(content))}
    lines = [f"{name}: {value}\r\n" for name, value in {"Host": "n1", **framing, **(headers or {})}.items()]
    return f"{method} {path} HTTP/1.1\r\n{''.join(lines)}\r\n".encode() + content


def chunk(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data)


@dataclass
class Response:
    status: int
    headers: dict[str, str]
    chunks: list[bytes] = field(default_factory=list)

    @property
    def json(self) -> Any:
        return json.loads(b"".join(self.chunks))


class Client(asyncio.Transport):
    """Both the transport of the server's connection and the client at its other end."""

    def __init__(self, server: HttpServer, host: str = "127.0.0.1", **extra: object) -> None:
        super().__init__({"peername": (host, 50000), **extra})
        self.received = asyncio.StreamReader(limit=1 << 30)
        self.writes: list[int] = []
        """The size of each write by the server."""
        self.closed = asyncio.Event()
        self.is_paused = False
        """Whether the server has stopped reading."""
        self._unread: bytearray | None = None
        self._connection = server.new_connection()
        self._connection.connection_made(self)

    # The client

    def send(self, data: bytes) -> None:
        self._connection.data_received(data)

    def disconnect(self) -> None:
        self._connection.eof_received()

    def stop_reading(self) -> None:
        self._unread = bytearray()

    def resume(self) -> None:
        unread, self._unread = self._unread, None
        self.received.feed_data(bytes(unread or b""))
        self._connection.resume_writing()

    async def head(self) -> Response:
        first, *lines = (await self.received.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
        pairs = (line.split(": ", 1) for line in lines)
        return Response(int(first.split()[1]), {name.lower(): value for name, value in pairs})

    async def next_chunk(self) -> bytes:
        size = int(await self.received.readuntil(b"\r\n"), 16)
        return (await self.received.readexactly(size + 2))[:-2]

    async def response(self) -> Response:
        response = await self.head()
        if "content-length" in response.headers:
            response.chunks.append(await self.received.readexactly(int(response.headers["content-length"])))
        else:
            while data := await self.next_chunk():
                response.chunks.append(data)
        return response

    async def post(self, path: str, body: object = b"", headers: Mapping[str, str] | None = None) -> Response:
        self.send(request(path, body, headers))
        return await self.response()

    async def get(self, path: str) -> Response:
        self.send(request(path, method="GET"))
        return await self.response()

    # The server's transport

    def write(self, data: bytes | bytearray | memoryview) -> None:
        assert not self.is_closing()
        self.writes.append(len(data))
        if self._unread is None:
            return self.received.feed_data(bytes(data))
        self._unread += data
        if len(self._unread) > HIGH_WATER_BYTES:
            self._connection.pause_writing()

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False

    def can_write_eof(self) -> bool:
        return False

    def is_closing(self) -> bool:
        return self.closed.is_set()

    def close(self) -> None:
        if not self._unread:  # Like a socket, it stays open until its data has been read.
            self.abort()

    def abort(self) -> None:
        if not self.closed.is_set():
            self.closed.set()
            self.received.feed_eof()
            asyncio.get_running_loop().call_soon(self._lose_connection)

    def _lose_connection(self) -> None:
        """Notify the server's protocol, and drop it as the transports of an event loop do."""
        self._connection.connection_lost(None)
        self._connection = asyncio.Protocol()
