"""Carries the calls of a node's child process over a socket pair. The node executes them, whatever their address is.

The child therefore needs no credentials and no route to the other nodes. Each message is a header, a name and a body.
The name of a request is the path of an RPC, or `EXCHANGE` for one command. A response has the id of its request.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing, suppress
from itertools import count
from socket import socket
from struct import Struct
from typing import Final, NamedTuple

from ostraka._transport import EXCHANGE, Stream, TransportError
from ostraka._transport.frames_pb2 import Call, ExchangeRequest, ExchangeResponse
from ostraka._util.background import Background
from ostraka._util.clock import Clock, time_limit
from ostraka.errors import Status, to_wire
from ostraka.v1.exchange_pb2 import Error, Reply

OUTPUT: Final = "output"
"""The name of a request with a part of the child's output. Its body starts with the number of bytes that remain."""
REMAINING_BYTES: Final = 8
"""The size of that number."""

type Handler = Callable[[str, bytes, float], Awaitable[bytes]]
"""Takes the name, the body and the timeout of a request, and returns the response. It may raise TransportError."""

_HEADER: Final = Struct("<QdHI")
"""The id, the timeout in seconds, and the sizes of the name and of the body."""
_FAILED: Final = "error"
"""The name of a response whose body is an `Error`."""


class _Message(NamedTuple):
    """A request or a response."""

    id: int
    name: str
    body: bytes
    timeout_s: float = 0.0
    """The time limit of a request. A response has none."""


async def serve(connection: socket, handle: Handler) -> None:
    """Execute the requests of a child process concurrently, until it closes its socket."""

    async def respond(request: _Message) -> None:
        try:
            response = await handle(request.name, request.body, request.timeout_s)
            _write(writer, _Message(request.id, name="", body=response))
        except TransportError as failed:
            _write(writer, _Message(request.id, name=_FAILED, body=failed.error.SerializeToString()))

    reader, writer = await asyncio.open_connection(sock=connection)
    with closing(writer):
        background = Background()
        try:
            async for request in _read(reader):
                background.start(respond(request))
        finally:
            await background.cancel()


class Relay:
    """The child's `Transport`. It works while `run` is running."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, clock: Clock) -> None:
        self._reader = reader
        self._writer = writer
        self._clock = clock
        self._ids = count(1)
        self._waiting: dict[int, asyncio.Future[_Message]] = {}
        """The future response to each request in flight, by its id."""

    async def run(self) -> None:
        """Receive the responses, until the node closes its socket."""
        async for message in _read(self._reader):
            response = self._waiting.get(message.id)
            if response is not None and not response.done():
                response.set_result(message)

    async def open(self, address: str) -> Stream:
        return _RelayStream(self)

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        request_id = next(self._ids)
        response = asyncio.Future[_Message]()
        self._waiting[request_id] = response
        _write(self._writer, _Message(request_id, name=method, body=request, timeout_s=timeout))
        try:
            async with time_limit(self._clock, timeout):
                message = await response
        except TimeoutError:
            raise TransportError(to_wire(Status.DEADLINE_EXCEEDED, "no response in time")) from None
        finally:
            del self._waiting[request_id]
        if message.name == _FAILED:
            raise TransportError(Error.FromString(message.body))
        return message.body

    async def close(self) -> None:
        self._writer.close()


class _RelayStream:
    """Sends each command as a request of its own. A command that the client withdraws runs until its timeout."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay
        self._background = Background()
        self._frames: asyncio.Queue[bytes] = asyncio.Queue()

    async def send(self, frame: bytes) -> None:
        for call in ExchangeRequest.FromString(frame).calls:
            self._background.start(self._execute(call))

    async def receive(self) -> bytes:
        return await self._frames.get()

    def close(self) -> None:
        """Do nothing, because each command in flight has a timeout."""

    async def _execute(self, call: Call) -> None:
        try:
            reply = await self._relay.unary("", EXCHANGE, call.command, call.timeout_ms / 1000)
        except TransportError as failed:
            reply = Reply(error=failed.error).SerializeToString()
        reply += Reply(id=call.id).SerializeToString()  # Parsing two concatenated messages merges them.
        self._frames.put_nowait(ExchangeResponse(replies=[reply]).SerializeToString())


def _write(writer: asyncio.StreamWriter, message: _Message) -> None:
    if not writer.is_closing():
        name = message.name.encode()
        header = _HEADER.pack(message.id, message.timeout_s, len(name), len(message.body))
        writer.write(header + name + message.body)


async def _read(reader: asyncio.StreamReader) -> AsyncIterator[_Message]:
    """Yield each message, until the socket is closed."""
    with suppress(asyncio.IncompleteReadError, ConnectionError):
        while True:
            request_id, timeout_s, name_size, body_size = _HEADER.unpack(await reader.readexactly(_HEADER.size))
            name = await reader.readexactly(name_size)
            yield _Message(request_id, name.decode(), await reader.readexactly(body_size), timeout_s)
