"""Small servers on loopback ports, and the errors that a transport reports for them."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest

from ostraka._transport import TransportError
from ostraka._transport.grpc import GrpcTransport
from ostraka.v1.exchange_pb2 import Error


async def echo(frames: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
    async for frame in frames:
        yield frame


async def started(host: str, port: int = 0) -> tuple[grpc.aio.Server, int]:
    """Start a node that echoes each frame, and return it with its port."""
    server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
    exchange = grpc.stream_stream_rpc_method_handler(echo)
    handlers = grpc.method_handlers_generic_handler("ostraka.v1.Exchange", {"Exchange": exchange})
    server.add_generic_rpc_handlers((handlers,))
    port = server.add_insecure_port(f"{host}:{port}")
    await server.start()
    return server, port


async def answered(transport: GrpcTransport, address: str) -> bool:
    """Return whether the node echoes a frame."""
    try:
        stream = await transport.open(address)
        await stream.send(b"frame")
        frame = await stream.receive()
    except TransportError:
        return False
    stream.close()
    return frame == b"frame"


NODE, NOBODY = "127.0.0.41", "127.0.0.42"


HTTP_1 = b"HTTP/1.1 400 Bad Request\r\n\r\n"


@asynccontextmanager
async def responding(response, *, resets=False):
    """Run a server that sends `response` and closes each connection. Yield its port and the list of connections."""
    accepted = []

    async def serve(reader, writer):
        accepted.append(writer)
        await reader.read(65536)
        if resets:
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.write(response)
        writer.close()

    async with await asyncio.start_server(serve, NODE, 0) as server:
        yield server.sockets[0].getsockname()[1], accepted


async def message_of(transport, address):
    return (await error_of(transport.open(address))).message


async def error_of(call: Awaitable[object]) -> Error:
    with pytest.raises(TransportError) as caught:
        await call
    return caught.value.error
