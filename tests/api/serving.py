"""A real grpc.aio server on a free port, for as long as a test needs it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import grpc

from ostraka_server.api.grpc.handlers import add_wrapped


@asynccontextmanager
async def serving(add: Callable[[grpc.aio.Server], object], *wrappers) -> AsyncIterator[str]:
    """Its address. `add` adds the services."""
    server = grpc.aio.server()
    add_wrapped(server, add, wrappers)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)
