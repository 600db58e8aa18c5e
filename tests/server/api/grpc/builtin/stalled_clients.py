"""Clients that send requests and do not read the responses."""

from tests.rigs import http2_client as h2
from tests.rigs.http2_client import END_STREAM, Http2Client, message
from tests.rigs.memory_port import UNARY, MemoryPort


def request(client: Http2Client, body: bytes, path: str = UNARY, headers: h2.Headers = ()) -> int:
    stream = client.start(path, headers)
    client.send_data(stream, message(body), END_STREAM)
    return stream


async def with_closed_streams(port: MemoryPort) -> Http2Client:
    """Connect a client that reads its socket, but gives its streams no window unless the test does."""
    client = await port.client({h2.INITIAL_WINDOW_SIZE: 0})
    client.opens_windows = False
    client.grant(0, 1 << 30)
    return client


async def with_open_windows(port: MemoryPort) -> Http2Client:
    """Connect a client that relies on TCP for back-pressure and has nothing to send, like nginx."""
    client = await port.client({h2.INITIAL_WINDOW_SIZE: 1 << 30})
    client.opens_windows = False
    client.grant(0, 1 << 30)
    return client
