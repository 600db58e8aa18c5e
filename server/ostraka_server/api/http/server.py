"""A small HTTP/1.1 server for metrics, probes and the status page. Each connection serves one request.

It runs on the node's event loop. Handlers therefore read consistent state, and a node whose loop is blocked fails its
health check. A handler may be asynchronous; it is cancelled if the connection's deadline passes.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import NamedTuple, cast

from ostraka.clock import Clock, Timer
from ostraka.tls import MadeOfFiles
from ostraka_server.api import PortTaken
from ostraka_server.config import Address
from ostraka_server.config.parsers import is_loopback
from ostraka_server.tls import listening
from ostraka_server.tls.certificates import names_in

REQUEST_BYTES_MAX = 8 << 10
"""The maximum size of the request line and the headers together."""

CONNECTION_S = 5.0
"""The deadline for a whole connection, from accepting it to sending the last byte."""

CONNECTIONS_MAX = 64

_END_OF_HEAD = b"\r\n\r\n"
_METHODS = ("GET", "HEAD")


class Page(NamedTuple):
    """An HTTP response."""

    status: HTTPStatus
    content_type: str
    body: bytes


@dataclass(frozen=True, slots=True)
class Visitor:
    """The credentials and the origin of a request."""

    authorization: Sequence[str] = field(default=(), repr=False)
    """The values of its Authorization headers."""
    certificate_names: Collection[str] = ()
    is_private: bool = False
    """Whether the connection uses TLS or comes from a loopback address."""
    peer: str = ""


class Restricted(NamedTuple):
    """A handler whose response depends on who sends the request."""

    respond: Callable[[Visitor], Page | Awaitable[Page]]


Handler = Callable[[], Page | Awaitable[Page]]


class HttpServer:
    """Serves GET and HEAD requests with the handler that `pages` has for their path."""

    def __init__(
        self,
        pages: Mapping[str, Handler | Restricted],
        clock: Clock,
        contexts: MadeOfFiles[ssl.SSLContext] | None = None,
    ) -> None:
        """Create a server for GET and HEAD requests. It uses HTTPS if the TLS `contexts` are given."""
        self.open: set[_Connection] = set()
        self.clock = clock
        self._pages = pages
        self._contexts = contexts
        self._server: listening.Server | None = None

    async def listen(self, address: Address) -> Address:
        """Start accepting connections, and return the bound address. Raises PortTaken."""
        try:
            self._server = await listening.listen(partial(_Connection, self), address, self._contexts)
        except OSError as error:
            raise PortTaken(
                f"cannot listen for HTTP on {address} ({error.strerror}): stop what uses it, or set listen_http"
            ) from error
        return Address(address.host, self._server.sockets[0].getsockname()[1])

    def close(self) -> None:
        """Stop listening, and abort all connections."""
        if self._server is not None:
            self._server.close()
        for connection in tuple(self.open):
            connection.abort()

    def respond(self, head: bytes, transport: asyncio.BaseTransport | None = None) -> bytes | asyncio.Task[bytes]:
        """Return the response to a request line and headers. For an asynchronous handler, return a task instead."""
        request_line, _, headers = head.partition(b"\r\n")
        words = request_line.decode("latin-1").split(" ")
        if len(words) != 3 or not words[2].startswith("HTTP/1."):
            return _response(_plain(HTTPStatus.BAD_REQUEST))
        method, target, _ = words
        if method not in _METHODS:
            return _response(_plain(HTTPStatus.METHOD_NOT_ALLOWED), allow=", ".join(_METHODS))
        make = self._pages.get(target.partition("?")[0])
        page: Page | Awaitable[Page]
        if make is None:
            page = _plain(HTTPStatus.NOT_FOUND, f"the available paths are {', '.join(self._pages)}")
        else:
            page = make.respond(_visitor(headers, transport)) if isinstance(make, Restricted) else make()
        encode = partial(_response, with_body=method == "GET")
        if isinstance(page, Page):
            return encode(page)

        async def respond_later() -> bytes:
            return encode(await page)

        return asyncio.create_task(respond_later())


class _Connection(asyncio.Protocol):
    """Reads one request and writes its response."""

    def __init__(self, server: HttpServer) -> None:
        self._server = server
        self._received = b""
        self._has_responded = False
        self._transport: asyncio.Transport | None = None
        self._timer: Timer | None = None
        self._pending: asyncio.Task[bytes] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transports do not inherit from it.
        if len(self._server.open) >= CONNECTIONS_MAX:
            return self._transport.abort()
        self._server.open.add(self)
        clock = self._server.clock
        self._timer = clock.call_at(clock.now() + CONNECTION_S, self.abort)

    def connection_lost(self, error: Exception | None) -> None:
        self._server.open.discard(self)
        if self._timer is not None:
            self._timer.cancel()
        if self._pending is not None:
            self._pending.cancel()

    def data_received(self, data: bytes) -> None:
        if self._has_responded or self._pending is not None:
            return
        self._received += data
        head, end, _ = self._received.partition(_END_OF_HEAD)
        if end and len(head) <= REQUEST_BYTES_MAX:
            response = self._server.respond(head, self._transport)
            if isinstance(response, bytes):
                self._send(response).close()  # Closing flushes the response first.
            else:
                self._pending = response
                response.add_done_callback(self._send_when_done)
        elif (is_long := len(self._received) > REQUEST_BYTES_MAX) or b"\0" in head:
            # A node that has this port in `join` never sends the end of a head. The response shows it the mistake.
            status = HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE if is_long else HTTPStatus.BAD_REQUEST
            transport = self._send(_response(_plain(status)))
            if transport.can_write_eof():  # Closing with unread bytes would reset the connection and lose the response.
                transport.write_eof()

    def eof_received(self) -> bool:
        """Return whether to keep an HTTP connection open after its client has half-closed it.

        It stays open if a response is pending, except with TLS, which does not support half-closing.
        """
        assert self._transport is not None
        return self._pending is not None and self._transport.can_write_eof()

    def _send_when_done(self, task: asyncio.Task[bytes]) -> None:
        assert self._transport is not None
        try:
            if not task.cancelled() and not self._transport.is_closing():
                self._send(task.result())  # The event loop logs a handler's exception.
        finally:
            self._transport.close()

    def abort(self) -> None:
        """Close the connection immediately."""
        if self._transport is not None:
            self._transport.abort()

    def _send(self, response: bytes) -> asyncio.Transport:
        assert self._transport is not None
        self._has_responded = True
        self._received = b""
        self._transport.write(response)
        return self._transport


def _visitor(headers: bytes, transport: asyncio.BaseTransport | None) -> Visitor:
    lines = (line.partition(":") for line in headers.decode("latin-1").split("\r\n"))
    authorization = [value.strip(" \t") for name, _, value in lines if name.lower() == "authorization"]
    if transport is None:
        return Visitor(authorization)
    host, port, *_ = transport.get_extra_info("peername") or ("", 0)
    names = names_in(transport.get_extra_info("peercert") or {})
    is_private = transport.get_extra_info("ssl_object") is not None or is_loopback(host)
    return Visitor(authorization, names, is_private, str(Address(host, port)))


def _plain(status: HTTPStatus, hint: str = "") -> Page:
    return Page(status, "text/plain; charset=utf-8", f"{status.phrase}{': ' if hint else ''}{hint}\n".encode())


def _response(page: Page, *, with_body: bool = True, allow: str = "") -> bytes:
    lines = [
        f"HTTP/1.1 {page.status.value} {page.status.phrase}",
        f"Content-Type: {page.content_type}",
        f"Content-Length: {len(page.body)}",
        "Cache-Control: no-store",
        "Content-Security-Policy: default-src 'self'; img-src data:; form-action 'none'; frame-ancestors 'none'",
        "X-Content-Type-Options: nosniff",
        "Connection: close",
    ]
    if page.status is HTTPStatus.UNAUTHORIZED:
        lines.append('WWW-Authenticate: Bearer realm="ostraka"')
    if allow:
        lines.append(f"Allow: {allow}")
    return "\r\n".join((*lines, "", "")).encode() + (page.body if with_body else b"")
