"""Runs a real gRPC server on a free port for the duration of a test."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ostraka._util.clock import BootClock, Clock
from ostraka_server.api.grpc.builtin.server import BuiltinServer
from ostraka_server.api.grpc.handlers import Handlers
from ostraka_server.api.grpc.interceptor import Interceptor, RpcStats
from ostraka_server.api.grpc.orca import Load
from ostraka_server.api.grpc.policy import native_policy
from ostraka_server.base.config import Address, Limits


@asynccontextmanager
async def serving(
    handlers: Handlers,
    stats: RpcStats | None = None,
    load: Load | None = None,
    clock: Clock | None = None,
) -> AsyncIterator[str]:
    """Serve the methods in `handlers`, and yield the address."""
    interceptor, limits = (
        Interceptor(1000, clock or BootClock(), RpcStats() if stats is None else stats, load),
        Limits(),
    )
    interceptor.register(handlers)
    server = BuiltinServer(interceptor, limits, native_policy(limits), BootClock())
    port = server.bind(Address("127.0.0.1", 0), None)
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)
