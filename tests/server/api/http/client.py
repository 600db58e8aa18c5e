"""Sends a request to the monitoring port through memory."""

import asyncio
from typing import Any

from ostraka_server.api.http.page_server import PageServer
from tests.server.api.etcd.http.client import Client


def respond(server: PageServer, head: bytes, **extra: Any) -> bytes:
    """Return the response to a request line and headers. `extra` describes the connection, as a transport does."""

    async def request() -> bytes:
        client = Client(server, **extra)
        client.send(head + b"\r\n\r\n")
        response = await client.received.read(1 << 20)  # A small response is written at once.
        await server.close(0)
        return response

    return asyncio.run(request())
