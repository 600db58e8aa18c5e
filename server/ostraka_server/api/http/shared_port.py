"""The HTTP server on a port of the RPC engine, which accepts the connections and terminates TLS.

The engine passes on each connection that is not HTTP/2, and each HTTP/2 stream that is not an RPC.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping
from functools import partial
from http import HTTPStatus
from typing import Any, Final, Protocol

from ostraka._util.background import forget_cancellation
from ostraka._util.clock import Clock, interruptible, next_turn
from ostraka_server.api.capacity import ConnectionQuota
from ostraka_server.api.http.server import (
    HEADER_BYTES_MAX,
    JSON,
    LINGER_S,
    Application,
    Exchange,
    Headers,
    HttpError,
    HttpServer,
    Page,
    headers_too_large,
    sliced,
)
from ostraka_server.api.http2 import frames
from ostraka_server.api.http2.protocol import Http2, Http2Stream
from ostraka_server.base.config import Limits
from ostraka_server.base.logging_setup import fields
from ostraka_server.base.tls.identities import Check
from ostraka_server.replica.calls.unsent import ResponseBacklog, UnsentResponses, is_urgent

_LENGTH_DIGITS_MAX: Final = 20

log = logging.getLogger("ostraka.http")


class Host(Protocol):
    """An HTTP/2 connection of the engine."""

    http: Http2

    @property
    def extra_info(self) -> Mapping[str, Any]:
        """The client's address and its TLS session, under the names that asyncio's transports use."""

    @property
    def is_unread(self) -> bool:
        """Whether the client does not read the connection."""

    async def wait_until_read(self, method: str) -> None:
        """Delay a request until the client reads the connection again."""

    def flush_soon(self) -> None:
        """Write the output of `http`."""

    def on_stream_closed(self) -> None:
        """Learn that a stream of this server has been closed."""


class SharedHttpServer(HttpServer):
    """Serves HTTP/1.0, HTTP/1.1 and HTTP/2 without listening itself. It implements the engine's `Guest`."""

    def __init__(
        self,
        application: Application,
        limits: Limits,
        clock: Clock,
        files: ConnectionQuota | None = None,
        check_client: Check | None = None,
        unsent: UnsentResponses | None = None,
    ) -> None:
        """Create the server. `check_client` is the check of certificates that the engine's handshake omits."""
        super().__init__(application, limits, clock, unsent=unsent)
        self.check_client = check_client
        self.quota = ConnectionQuota(limits.connections_allowed, files)
        self.streams = ConnectionQuota(limits.http_connections_allowed)
        """The HTTP/2 requests. Each can hold as much memory as an HTTP/1.1 connection, so they have the same limit."""
        self._tasks: set[asyncio.Task[None]] = set()

    def accept_stream(self, host: Host, stream: Http2Stream, headers: frames.Headers) -> _Http2Exchange | None:
        """Start to serve a request, or return None if there are too many."""
        if not self.streams.take():
            return None
        exchange = _Http2Exchange(self, host, stream, headers)
        assert exchange.task is not None
        self._tasks.add(exchange.task)
        exchange.task.add_done_callback(self._on_task_done)
        return exchange

    async def close(self, grace_s: float) -> None:
        """Close the HTTP/1 connections. The engine must have been stopped, which has cancelled all other requests."""
        await super().close(grace_s)
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self.streams.release()
        forget_cancellation(task)


class _Http2Exchange(Exchange):
    """A request on an HTTP/2 stream, with the task that serves it. It implements the stream's `Receiver`."""

    def __init__(self, server: SharedHttpServer, host: Host, stream: Http2Stream, headers: frames.Headers) -> None:
        by_name = dict(headers)
        peer = server.peer_of(host.extra_info.get)
        progressed_at = partial(host.http.progress_of, stream)
        backlog = ResponseBacklog(
            server.unsent, peer.address, method="", end=lambda _: self._reset(), progressed_at=progressed_at
        )
        super().__init__(peer, backlog, by_name.get(b":method", b""), by_name.get(b":path", b""), headers)
        self._server = server
        self._host = host
        self._stream = stream
        self._window_bytes = stream.window
        self._input = bytearray()
        self._received_bytes = 0
        self._readable = asyncio.Event()
        self._writable = asyncio.Event()
        self._expects_continue = "100-continue" in self.header("expect")
        self._has_started = False
        """Whether the task has had its turn in the server's `intake`."""
        self._has_responded = False
        self._has_response_ended = False
        self._is_closed = False
        self.task: asyncio.Task[None] | None = asyncio.create_task(self._run())
        """The task, until the stream is closed or the response has ended."""

    # The stream's receiver

    def on_data(self, data: bytes, is_last: bool) -> None:
        self._input += data
        self._received_bytes += len(data)
        self._readable.set()
        self._close_if_complete()

    def on_sent(self) -> None:
        self._writable.set()

    def on_closed(self) -> None:
        task = self.task
        self.task = None
        self._is_closed = True
        self._readable.set()
        self.backlog.close()
        self._host.on_stream_closed()
        if task is None:
            return

        if self._has_started:
            self._server.intake.run(task.cancel)  # A lost connection closes many streams, so they take turns.
        else:
            # A request that has not started is cancelled immediately. Otherwise a client could fill the quota by
            # opening and resetting streams.
            task.cancel()

    # The application's exchange

    def check(self) -> None:
        if self._stream.header_bytes > HEADER_BYTES_MAX:
            raise headers_too_large()
        lengths = self.header("content-length")
        are_numbers = all(length.isdecimal() and len(length) <= _LENGTH_DIGITS_MAX for length in lengths)
        if not (self.method and self.path and are_numbers):
            raise HttpError(HTTPStatus.BAD_REQUEST, "the request needs :method, :path and a valid Content-Length")

    @property
    def has_responded(self) -> bool:
        return self._has_responded

    def allows_waiting(self) -> bool:
        return self._server.streams.allows_waiting()

    async def read(self) -> bytes:
        stream = self._stream
        while not self._input and not stream.has_request_ended:
            self._check_open()
            if self._expects_continue and not self._has_responded:
                self._expects_continue = False
                self._host.http.send_headers(stream, frames.header_block([(b":status", b"100")]))
            if stream.window <= self._window_bytes // 2:
                self._host.http.grant(stream, self._window_bytes - stream.window)
            self._host.flush_soon()
            self._readable.clear()
            await self._readable.wait()

        self._check_open()
        lengths = self.header("content-length")
        if stream.has_request_ended and any(int(length) != self._received_bytes for length in lengths):
            raise HttpError(HTTPStatus.BAD_REQUEST, "the size of the body differs from Content-Length")

        data = bytes(self._input)
        self._input = bytearray()
        return data

    async def respond(self, page: Page, headers: Headers = ()) -> None:
        length = ("Content-Length", str(len(page.body)))
        self._send_head(page.status, [("Content-Type", page.content_type), length, *headers])
        if self.method != "HEAD":
            await self.send_chunk(page.body)
        await self.end_chunks()

    async def send_chunk(self, data: bytes) -> None:
        await self.send_long_chunk(len(data), (data,))

    async def send_long_chunk(self, size: int, pieces: Iterable[bytes]) -> None:
        if not self._has_responded:
            self._send_head(HTTPStatus.OK, [("Content-Type", JSON)])
        try:
            for index, piece in enumerate(sliced(pieces)):
                if index:
                    await next_turn()
                await self._send_piece(piece)
        except asyncio.CancelledError:
            self._reset()  # Nothing can follow a chunk that was sent incompletely.
            raise

    async def end_chunks(self) -> None:
        await self.send_chunk(b"")  # This sends the headers if the response has no chunks.
        self._check_open()
        self.task = None  # This keeps `on_closed` from cancelling the task now that its response is complete.
        self._has_response_ended = True
        self._host.http.end_body(self._stream)
        self._host.flush_soon()
        self._close_if_complete()

    async def _run(self) -> None:
        server = self._server
        try:
            if self._host.is_unread and not is_urgent(self.path):
                await self._host.wait_until_read(method="")
            await server.intake.enter()
            self._has_started = True
            try:
                await server.serve(self)
            except HttpError as error:
                await self.respond(server.application.describe(error))
            if not self._is_closed:
                await self._linger()
        except Exception:
            log.exception("an HTTP request failed unexpectedly", extra=fields(port=server.application.setting))
        finally:
            self.task = None
            self._reset()

    async def _linger(self) -> None:
        """Discard the rest of the request for a limited time. curl drops a response if its upload is reset."""
        clock = self._server.clock
        async with interruptible(clock, clock.now() + LINGER_S):
            while await self.read():
                pass

    def _close_if_complete(self) -> None:
        if self._has_response_ended and self._stream.has_request_ended:
            self._host.http.forget(self._stream)
            self._host.flush_soon()  # This may have been the last stream of a connection that is draining.

    def _check_open(self) -> None:
        if self._is_closed:
            raise asyncio.CancelledError  # `on_closed` may not have cancelled the task yet.

    def _send_head(self, status: HTTPStatus, headers: Headers) -> None:
        self._check_open()
        self._has_responded = True
        headers = [(":status", str(status.value)), *headers, *self._server.application.headers]
        block = frames.header_block((name.lower().encode(), value.encode()) for name, value in headers)
        self._host.http.send_headers(self._stream, block)

    async def _send_piece(self, data: bytes) -> None:
        self._check_open()
        self._host.http.send_data(self._stream, data)
        self._host.flush_soon()
        if self._stream.unsent:
            self._writable.clear()
            self.backlog.begin(len(data))
            await self._writable.wait()
            self.backlog.finish()

    def _reset(self) -> None:
        if not self._is_closed:
            code = frames.ErrorCode.NO_ERROR if self._has_response_ended else frames.ErrorCode.CANCEL
            self._host.http.reset(self._stream, code)
            self._host.flush_soon()
