"""The port for metrics, probes and the status page. Each connection serves one GET or HEAD request."""

from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Final, NamedTuple

import h11

from ostraka._util.clock import Clock, interruptible
from ostraka_server.api.http.server import (
    Exchange,
    Headers,
    HttpConnection,
    HttpError,
    HttpServer,
    InvalidHttp,
    Page,
    Peer,
)
from ostraka_server.base.config import Limits
from ostraka_server.replica.calls.call import NODE, Caller

REQUEST_BYTES_MAX: Final = 16 << 10
"""The maximum size of the request line and the headers together. It has space for a percent-encoded binary key."""

CONNECTION_S: Final = 5.0
"""The deadline for a whole connection, from accepting it to sending the last byte. It also cancels the handler."""

CONNECTIONS_MAX: Final = 64

_END_OF_HEAD: Final = b"\r\n\r\n"

type Handler = Callable[[], Page | Awaitable[Page]]


class Restricted(NamedTuple):
    """A handler whose response depends on who sends the request. It may wait."""

    respond: Callable[[Exchange], Awaitable[Page]]


class PageServer(HttpServer):
    """Serves GET and HEAD requests with the handler that `pages` has for their path."""

    def __init__(self, pages: Mapping[str, Handler | Restricted], clock: Clock) -> None:
        super().__init__(_Pages(pages), Limits(connections_max=CONNECTIONS_MAX), clock)

    def new_connection(self) -> HttpConnection:
        return _SingleRequest(self)


class _Pages:
    """Routes requests to their handlers. Implements `server.Application`."""

    setting = "listen_http"
    headers: Headers = (
        ("Cache-Control", "no-store"),
        ("Content-Security-Policy", "default-src 'self'; img-src data:; form-action 'none'; frame-ancestors 'none'"),
        ("X-Content-Type-Options", "nosniff"),
    )

    def __init__(self, pages: Mapping[str, Handler | Restricted]) -> None:
        self._pages = pages

    def identify(self, exchange: Exchange) -> Caller:
        return NODE  # A restricted handler checks the credentials itself.

    def describe(self, error: HttpError) -> Page:
        return _plain(HTTPStatus.BAD_REQUEST if isinstance(error, InvalidHttp) else error.status)

    async def serve(self, exchange: Exchange) -> None:
        if exchange.method not in ("GET", "HEAD"):
            await exchange.respond(_plain(HTTPStatus.METHOD_NOT_ALLOWED), [("Allow", "GET, HEAD")])
            return

        handler = self._pages.get(exchange.path)
        if handler is None:
            page = _plain(HTTPStatus.NOT_FOUND, f": the available paths are {', '.join(self._pages)}")
        elif isinstance(handler, Restricted):
            page = await handler.respond(exchange)
        else:
            result = handler()
            page = result if isinstance(result, Page) else await result

        is_unauthorized = page.status is HTTPStatus.UNAUTHORIZED
        await exchange.respond(page, [("WWW-Authenticate", 'Bearer realm="ostraka"')] if is_unauthorized else ())


class _SingleRequest(HttpConnection):
    """A connection for one request. Like the probes of scripts, it may omit the Host header and be half-closed."""

    def eof_received(self) -> bool:
        """Return whether to stay open for the response. TLS does not support half-closing."""
        # If no request has been parsed yet, a whole one may still be waiting in the buffer.
        is_parsed = self.http.their_state is not h11.IDLE
        owes_response = self._is_busy if is_parsed else _END_OF_HEAD in self._input
        return owes_response and self._transport.can_write_eof()

    async def _run(self, peer: Peer) -> None:
        self.is_reusable = False
        async with interruptible(self._clock, self._clock.now() + CONNECTION_S):
            await super()._run(peer)

    async def _receive_head(self) -> h11.Request:
        while self._input.find(_END_OF_HEAD, 0, REQUEST_BYTES_MAX + len(_END_OF_HEAD)) < 0:
            if len(self._input) > REQUEST_BYTES_MAX:
                raise HttpError(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, "the headers are too large")
            # A node that has this port in `join` by mistake sends binary data, and would never complete the headers.
            if b"\0" in self._input:
                raise InvalidHttp
            self._readable.clear()
            await self._readable.wait()

        # The request is parsed as HTTP/1.0, for which h11 requires no Host header. A single request without a body
        # needs no feature of HTTP/1.1.
        self._input = self._input.replace(b" HTTP/1.1\r\n", b" HTTP/1.0\r\n", 1)
        return await super()._receive_head()


def _plain(status: HTTPStatus, hint: str = "") -> Page:
    return Page(status, "text/plain; charset=utf-8", f"{status.phrase}{hint}\n".encode())
