"""Two ways to slow down a node: a proxy that delays its traffic, and throttling its process."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import threading
from collections.abc import AsyncIterator, Iterator
from time import sleep

from ostraka.clock import BootClock
from ostraka.transport.grpc import GrpcStream, GrpcTransport

RUN_S, STOP_S = 0.002, 0.018


@contextlib.contextmanager
def throttled(pid: int) -> Iterator[None]:
    """Let a process run for only 10% of the time, in slices of 2 ms, until the block ends."""
    done = threading.Event()

    def throttle() -> None:
        while not done.is_set():
            os.kill(pid, signal.SIGSTOP)
            sleep(STOP_S)
            os.kill(pid, signal.SIGCONT)
            sleep(RUN_S)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


class RedirectingTransport(GrpcTransport):
    """A transport that connects to some nodes through another address."""

    def __init__(self, redirects: dict[str, str]) -> None:
        super().__init__()
        self._redirects = redirects

    async def open(self, address: str, *, token: str | None = None) -> GrpcStream:
        return await super().open(self._redirects.get(address, address), token=token)

    async def unary(
        self, address: str, method: str, request: bytes, timeout: float, *, token: str | None = None
    ) -> bytes:
        return await super().unary(self._redirects.get(address, address), method, request, timeout, token=token)


@contextlib.asynccontextmanager
async def delaying(address: str, seconds: float) -> AsyncIterator[str]:
    """Yield the address of a proxy that adds `seconds` to each round trip, half in each direction."""
    host, _, port = address.rpartition(":")

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream_writer = await asyncio.open_connection(host, int(port))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(_forward(reader, upstream_writer, seconds / 2))
            tasks.create_task(_forward(upstream_reader, writer, seconds / 2))

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, seconds: float) -> None:
    clock = BootClock()

    def write(data: bytes) -> None:
        if not writer.is_closing():
            writer.write(data)

    with contextlib.suppress(ConnectionError):
        while data := await reader.read(1 << 16):
            clock.call_at(clock.now() + seconds, lambda data=data: write(data))  # type: ignore[misc]
    clock.call_at(clock.now() + seconds, writer.close)
