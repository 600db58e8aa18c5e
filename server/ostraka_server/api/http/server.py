"""An HTTP/1.1 server with persistent connections and streaming in both directions. h11 parses and frames the messages.

Each connection has one task, which serves its requests in order and is cancelled when the connection closes.
`page_server.py` and etcd's JSON gateway are its applications. `shared_port.py` adds HTTP/2.
"""

import asyncio
import logging
import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from itertools import chain
from typing import Any, Final, NamedTuple, Protocol, cast
from urllib.parse import parse_qs

import h11

from ostraka._transport.tls import MadeOfFiles
from ostraka._util.background import forget_cancellation
from ostraka._util.clock import Clock, next_turn, time_limit
from ostraka._util.waiting import within
from ostraka_server.api import PortTaken
from ostraka_server.api.capacity import ConnectionQuota
from ostraka_server.api.http2.sockets import configure
from ostraka_server.base.config import Address, Limits
from ostraka_server.base.config.parsers import is_loopback
from ostraka_server.base.flow.budget import IterationBudget
from ostraka_server.base.logging_setup import fields
from ostraka_server.base.tls import listening
from ostraka_server.base.tls.identities import Check, chain_in, names_in
from ostraka_server.replica.calls.call import Caller, acting_as
from ostraka_server.replica.calls.unsent import ResponseBacklog, UnsentResponses
from ostraka_server.services.access.guard import Credentials

HEADER_BYTES_MAX: Final = 16 << 10
"""The maximum size of the request line and the headers together."""

HEADER_TIMEOUT_MS: Final = 10_000
"""The time for the request line and the headers, from their first byte. A new connection may be silent as long."""

PIECE_BYTES: Final = 64 << 10
"""The amount of data that a connection reads or writes in one iteration of the event loop."""

LINGER_S: Final = 2.0
"""How long input is discarded before closing. Closing with unread input would reset the connection, and the client
could lose the response."""

JSON: Final = "application/json"

ITERATION_STEPS_MAX: Final = 64
"""The number of requests that start, or of connections that end, in one iteration of the event loop."""

_PARAMETERS_MAX: Final = 32

_KEEPALIVE_IDLE_S = 10
_KEEPALIVE_INTERVAL_S = 1
"""These options detect within 15 s that the host of an idle watch has disappeared."""

type Headers = Sequence[tuple[str, str]]

log = logging.getLogger("ostraka.http")


class HttpError(Exception):
    """A request cannot be read. The connection is closed after the response."""

    def __init__(self, status: HTTPStatus, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


class InvalidHttp(HttpError):
    """A request violates HTTP/1.1. h11's own message is not used, because it could quote a token."""

    def __init__(self, status: HTTPStatus = HTTPStatus.BAD_REQUEST) -> None:
        super().__init__(status, "the request is not valid HTTP/1.1")


class Page(NamedTuple):
    """A whole response."""

    status: HTTPStatus
    content_type: str
    body: bytes


@dataclass(frozen=True, slots=True)
class Peer:
    """The client's end of a connection."""

    address: str
    certificate_names: Sequence[str]
    has_certificate: bool
    is_local: bool
    is_private: bool
    """Whether the connection uses TLS or comes from a loopback address."""
    rejection: str = ""
    """Why the client's certificate is not accepted, although the handshake has succeeded."""

    def credentials(self, authorization: Sequence[str]) -> Credentials:
        """Return the credentials of a request from this client that has these Authorization values."""
        return Credentials(
            authorization,
            self.certificate_names,
            has_certificate=self.has_certificate,
            is_local=self.is_local,
            is_private=self.is_private,
            peer=self.address,
        )


class Application(Protocol):
    """Responds to the requests of an `HttpServer`."""

    setting: str
    """The name of the setting with the port's address."""
    headers: Headers
    """The headers that every response has."""

    def identify(self, exchange: Exchange) -> Caller:
        """Return the client of a request. The server runs `serve` as this caller."""

    async def serve(self, exchange: Exchange) -> None:
        """Send the whole response to a request. An HttpError may be raised before the response has started."""

    def describe(self, error: HttpError) -> Page:
        """Return the response to a request that cannot be read."""


class HttpServer:
    """Accepts a limited number of connections, and passes their requests to an application."""

    def __init__(
        self,
        application: Application,
        limits: Limits,
        clock: Clock,
        files: ConnectionQuota | None = None,
        unsent: UnsentResponses | None = None,
    ) -> None:
        """Create the server. It shares `files`, a quota of connections, and `unsent` with other ports for clients."""
        self.unsent = unsent or UnsentResponses(limits.unsent_bytes_max, clock)
        self.application = application
        self.limits = limits
        self.clock = clock
        self.connections: set[HttpConnection] = set()
        self.quota = ConnectionQuota(limits.http_connections_allowed, files)
        self.intake = IterationBudget(ITERATION_STEPS_MAX)
        self.check_client: Check | None = None
        """A check of the clients' certificates that their handshakes do not include."""
        self._is_for_clients = files is not None
        """Whether many clients may connect at the same time. Only the ports for clients share `files`."""
        self._listener: listening.Server | None = None

    def new_connection(self) -> HttpConnection:
        """Return the protocol for a connection that has just been accepted."""
        return HttpConnection(self)

    def peer_of(self, extra_info: Callable[[str], Any]) -> Peer:
        """Describe the client of a connection, given its transport's `get_extra_info`."""
        host, port, *_ = extra_info("peername") or ("", 0)
        host = host.removeprefix("::ffff:")  # This is how an IPv4 client of a wildcard address appears.
        certificate = extra_info("peercert") or {}
        session = extra_info("ssl_object")
        rejection = "" if self.check_client is None else self.check_client(chain_in(session))
        is_local = is_loopback(host)
        return Peer(
            str(Address(host, port)),
            sorted(names_in(certificate)),
            has_certificate=bool(certificate),
            is_local=is_local,
            is_private=is_local or session is not None,
            rejection=rejection,
        )

    async def serve(self, exchange: Exchange) -> None:
        """Check a request, and run the application as its client. Raises HttpError before the response has started."""
        problem = exchange.peer.rejection
        if problem:
            why = f"the client certificate was rejected, because {problem}: use a certificate from tls.client_ca"
            raise HttpError(HTTPStatus.UNAUTHORIZED, why)
        exchange.check()
        with acting_as(self.application.identify(exchange)):
            await self.application.serve(exchange)

    async def listen(self, address: Address, contexts: MadeOfFiles[ssl.SSLContext] | None = None) -> Address:
        """Start accepting connections, with TLS if `contexts` is given. Return the bound address. Raises PortTaken."""
        try:
            self._listener = await listening.listen(
                self.new_connection, address, contexts, has_queue=self._is_for_clients
            )
        except OSError as error:
            raise PortTaken(
                f"cannot listen on {address} ({error.strerror}): stop what uses it, or set {self.application.setting}"
            ) from error
        return Address(address.host, self._listener.sockets[0].getsockname()[1])

    async def close(self, grace_s: float) -> None:
        """Stop listening, give the requests in flight `grace_s` to finish, and abort all connections."""
        if self._listener is not None:
            self._listener.close()
        tasks = [connection.retire() for connection in self.connections]
        if not tasks:
            return
        if grace_s:
            await within(self.clock, self.clock.now() + grace_s, asyncio.wait(tasks))
        for connection in tuple(self.connections):
            connection.abort()
        await asyncio.wait(tasks)


class HttpConnection(asyncio.Protocol):
    """One client connection. A client that closes its sending side has closed the connection, as in etcd.

    The exception is a GET or HEAD request without TLS, because the probes of scripts close it before they read.

    Input waits in `_input` until `receive` passes it to h11. In h11, `their_state` is the progress of the request:
    IDLE until its head has been parsed, and SEND_BODY until its end has been, even if it has no body. `our_state` is
    the progress of the response, and is SEND_RESPONSE while its status has yet to be sent.
    """

    _transport: asyncio.Transport
    backlog: ResponseBacklog

    def __init__(self, server: HttpServer) -> None:
        self.http = h11.Connection(h11.SERVER, max_incomplete_event_size=HEADER_BYTES_MAX)
        self.is_reusable = True
        """Whether another request may follow the current one."""
        self._server = server
        self._clock = server.clock
        self._input = bytearray()
        self._is_discarding = False
        """Whether further input is dropped, because no other request will be served."""
        self._is_busy = False
        """Whether a request is being received or served."""
        self._method = b""
        """The method of the request that is being served."""
        self._readable = asyncio.Event()
        self._writable = asyncio.Event()
        self._writable.set()
        self._task: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transports do not inherit from it.
        if not self._server.quota.take():
            self._is_discarding = True
            self.abort()
            return

        self._server.connections.add(self)
        connected = transport.get_extra_info("socket")
        if connected is not None:
            configure(connected, _KEEPALIVE_IDLE_S, _KEEPALIVE_INTERVAL_S)
        peer = self._server.peer_of(transport.get_extra_info)
        self.backlog = ResponseBacklog(self._server.unsent, peer.address, method="", end=lambda _: self.abort())
        self._task = asyncio.create_task(self._run(peer))
        self._task.add_done_callback(forget_cancellation)

    def connection_lost(self, error: Exception | None) -> None:
        if self._task is not None:
            self.backlog.close()
            self._server.connections.discard(self)
            self._server.quota.release()
            self._server.intake.run(self._task.cancel)

    def data_received(self, data: bytes) -> None:
        if not self._is_discarding:
            self._input += data
            self._readable.set()
            self._limit_input()

    def eof_received(self) -> bool:
        """Return whether the connection stays open for a response. Otherwise it is aborted."""
        # The request may not have been parsed yet. Its first word is then the method.
        method = self._method or self._input[: len(b"HEAD ")].partition(b" ")[0]
        if method in (b"GET", b"HEAD") and self._transport.can_write_eof():
            self.is_reusable = False
            return True
        self.abort()
        return False

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    def abort(self) -> None:
        """Close the connection immediately, which cancels its request."""
        self._transport.abort()

    @property
    def has_whole_request(self) -> bool:
        """Whether the current request has been read to its end. An offer to switch protocols is ignored."""
        return self.http.their_state not in (h11.IDLE, h11.SEND_BODY, h11.ERROR)

    def allows_waiting(self) -> bool:
        """Return whether the port keeps enough connections for other requests if this one waits for an event."""
        return self._server.quota.allows_waiting()

    def retire(self) -> asyncio.Task[None]:
        """Close the connection as soon as it has no request in flight. Return its task."""
        assert self._task is not None
        self.is_reusable = False
        if not self._is_busy:
            self._transport.close()
        return self._task

    async def receive(self) -> h11.Event:
        """Return the next part of the current request. Raises HttpError."""
        while True:
            try:
                event = self.http.next_event()
            except h11.RemoteProtocolError as error:
                status = HTTPStatus(error.error_status_hint)
                is_too_large = status is HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE
                raise headers_too_large() if is_too_large else InvalidHttp(status) from error
            if isinstance(event, h11.Event):
                self._limit_input()
                return event

            await self._wait_for_input()
            # h11 limits only an incomplete head, so it would parse an oversized one that it got in a single piece.
            size = HEADER_BYTES_MAX if self.http.their_state is h11.IDLE else PIECE_BYTES
            self.http.receive_data(bytes(self._input[:size]))
            del self._input[:size]

    def head(self, status: HTTPStatus, headers: Headers = ()) -> h11.Response:
        """Return the head of a response, with the application's headers added."""
        headers = [*headers, *self._server.application.headers]
        return h11.Response(status_code=status.value, reason=status.phrase, headers=headers)

    async def respond(self, page: Page, headers: Headers = (), *, with_body: bool = True) -> None:
        """Send a whole response. If the request has not been read to its end, the connection is then closed."""
        headers = [("Content-Type", page.content_type), ("Content-Length", str(len(page.body))), *headers]
        if not self.is_reusable or not self.has_whole_request:
            headers.append(("Connection", "close"))
        content = [h11.Data(data=page.body)] if with_body else []
        await self.send(self.head(page.status, headers), *content, h11.EndOfMessage())

    async def send(self, *events: h11.Event) -> None:
        """Write parts of a response. If the client does not read them, abort the connection."""
        await self._write((b"".join(self.http.send(event) or b"" for event in events),))

    async def send_data(self, size: int, pieces: Iterable[bytes]) -> None:
        """Write one chunk of a response, which has `size` bytes. Its pieces are produced as the client reads them."""
        # h11 needs only the length. It returns the framing around the placeholder, which the pieces then replace.
        placeholder: Any = range(size)
        framed = self.http.send_with_data_passthrough(h11.Data(data=placeholder)) or ()
        await self._write(chain.from_iterable(pieces if part is placeholder else (part,) for part in framed))

    async def _write(self, pieces: Iterable[bytes]) -> None:
        """Write at most `PIECE_BYTES` in each iteration of the event loop, and wait while the client is not reading."""
        try:
            for index, piece in enumerate(sliced(pieces)):
                if index:
                    await next_turn()
                if not self._writable.is_set():
                    self.backlog.begin(len(piece))
                    await self._writable.wait()
                    self.backlog.finish()
                if self._transport.is_closing():
                    raise asyncio.CancelledError  # The task is about to be cancelled by `connection_lost`.
                self._transport.write(piece)
        except asyncio.CancelledError:
            self.abort()  # Nothing can follow a part that was written incompletely.
            raise

    async def _run(self, peer: Peer) -> None:
        """Serve one request after another, until the client stays silent or the connection cannot be reused."""
        try:
            timeout_ms = HEADER_TIMEOUT_MS
            while await self._next_request_begins(timeout_ms):
                await self._serve_one(peer)
                is_complete = self.http.states == {h11.CLIENT: h11.DONE, h11.SERVER: h11.DONE}
                if not self.is_reusable or not is_complete:
                    break
                self.http.start_next_cycle()
                timeout_ms = self._server.limits.connection_idle_ms
            await self._close()
        except Exception:
            log.exception("an HTTP request failed unexpectedly", extra=fields(port=self._server.application.setting))
        finally:
            self.abort()

    async def _serve_one(self, peer: Peer) -> None:
        application = self._server.application
        exchange = None
        self._is_busy = True
        try:
            await self._server.intake.enter()
            request = await self._receive_head()
            exchange = _Http1Exchange(self, request, peer)
            self._method = request.method
            await self._server.serve(exchange)
        except HttpError as error:
            self.is_reusable = False
            page = application.describe(error)
            if exchange is None:  # The request's head could not be read.
                await self.respond(page)
            else:
                await exchange.respond(page)
        finally:
            self._is_busy = False
            self._method = b""

    async def _receive_head(self) -> h11.Request:
        try:
            async with time_limit(self._clock, HEADER_TIMEOUT_MS / 1000):
                request = await self.receive()
        except TimeoutError:
            problem = f"the headers did not arrive within HEADER_TIMEOUT_MS ({HEADER_TIMEOUT_MS})"
            raise HttpError(HTTPStatus.REQUEST_TIMEOUT, problem) from None
        assert isinstance(request, h11.Request)
        return request

    async def _wait_for_input(self) -> None:
        while not self._input:
            self._readable.clear()
            self._transport.resume_reading()
            await self._readable.wait()

    async def _next_request_begins(self, timeout_ms: int) -> bool:
        """Wait for input, and return whether any has arrived in time.

        A timeout sends no error, because the client could mistake that for the response to its next request.
        """
        if self._input or self.http.trailing_data[0]:  # The latter is the input that h11 has not parsed yet.
            await next_turn()  # Pipelined requests must not block the event loop.
            return True
        with suppress(TimeoutError):
            async with time_limit(self._clock, timeout_ms / 1000):
                await self._wait_for_input()
        return bool(self._input)

    def _limit_input(self) -> None:
        """Stop reading while too much input is buffered.

        A paused connection would not notice that its client has left. After the end of a request, whose response may
        take forever, excess input is therefore discarded, and the connection is closed after that response.
        """
        if self._transport.is_closing():
            return
        if len(self._input) <= PIECE_BYTES:
            self._transport.resume_reading()
        elif self.has_whole_request:
            self._discard_input()
        else:
            self._transport.pause_reading()

    def _discard_input(self) -> None:
        self._is_discarding = True
        self.is_reusable = False
        self._input.clear()
        self._transport.resume_reading()

    async def _close(self) -> None:
        """Flush the last response and close. The task is cancelled as soon as the connection has closed."""
        is_request_unfinished = self.http.their_state in (h11.SEND_BODY, h11.ERROR)
        if self._is_discarding or self._input or is_request_unfinished:
            # The client may still be sending, so closing now could reset the connection before it has the response.
            self._discard_input()
            if self._transport.can_write_eof():
                with suppress(OSError, RuntimeError):  # The client has closed the connection already.
                    self._transport.write_eof()
            await self._clock.sleep(LINGER_S)

        # The transport closes when it has sent its buffer. The backlog aborts it if the client never reads that.
        self._transport.close()
        self.backlog.begin(0)
        await asyncio.Event().wait()  # Only the cancellation by `connection_lost` ends this wait.


class Exchange(ABC):
    """One request and its response. The body may be read by another task while the response is being written."""

    def __init__(
        self, peer: Peer, backlog: ResponseBacklog, method: bytes, target: bytes, headers: Iterable[tuple[bytes, bytes]]
    ) -> None:
        self.peer = peer
        self.backlog = backlog
        """The unsent data. It may outlive the request, so the application must remove whatever it adds."""
        self.method = method.decode("latin-1")
        self.path, _, self._query = target.decode("latin-1").partition("?")
        self.headers: dict[str, list[str]] = {}
        for name, value in headers:
            self.headers.setdefault(name.decode("latin-1").lower(), []).append(value.decode("latin-1"))

    def header(self, name: str) -> Sequence[str]:
        """Return the values of all headers with this lowercase name."""
        return self.headers.get(name, ())

    def query(self, encoding: str = "utf-8") -> dict[str, list[str]]:
        """Return the values of each parameter in the query. Excess parameters are ignored."""
        parameters = self._query.split("&", _PARAMETERS_MAX)[:_PARAMETERS_MAX]
        return parse_qs("&".join(parameters), keep_blank_values=True, encoding=encoding)

    @abstractmethod
    def check(self) -> None:
        """Raise HttpError if the request's head is unacceptable, although it could be parsed."""

    @property
    @abstractmethod
    def has_responded(self) -> bool:
        """Whether the status has been sent."""

    @abstractmethod
    def allows_waiting(self) -> bool:
        """Return whether the port keeps enough capacity for other requests if this one waits for an event."""

    @abstractmethod
    async def read(self) -> bytes:
        """Return the next piece of the body, or no bytes at its end. Raises HttpError."""

    @abstractmethod
    async def respond(self, page: Page, headers: Headers = ()) -> None:
        """Send a whole response. The rest of the request's body cannot be read afterwards."""

    @abstractmethod
    async def send_chunk(self, data: bytes) -> None:
        """Send a part of a JSON response with status 200, as exactly one chunk in HTTP/1.1."""

    @abstractmethod
    async def send_long_chunk(self, size: int, pieces: Iterable[bytes]) -> None:
        """Like `send_chunk`, for `size` bytes that are not in memory together."""

    @abstractmethod
    async def end_chunks(self) -> None:
        """End a response that consists of any number of chunks."""


class _Http1Exchange(Exchange):
    """A request on an `HttpConnection`, which is closed after the response if the body has not been read."""

    def __init__(self, connection: HttpConnection, request: h11.Request, peer: Peer) -> None:
        super().__init__(peer, connection.backlog, request.method, request.target, request.headers)
        self._connection = connection
        self._request = request
        self._has_read = False  # Whether `read` has returned a piece. Only later ones yield to the event loop.

    def check(self) -> None:
        request = self._request
        header_bytes = sum(len(name) + len(b": ") + len(value) + len(b"\r\n") for name, value in request.headers)
        if len(request.method) + len(request.target) + header_bytes > HEADER_BYTES_MAX:
            raise headers_too_large()
        if not request.http_version.startswith(b"1."):
            raise InvalidHttp(HTTPStatus.HTTP_VERSION_NOT_SUPPORTED)
        if self.header("content-length") and self.header("transfer-encoding"):
            raise InvalidHttp  # A proxy might disagree about where the request ends.

    @property
    def has_responded(self) -> bool:
        return self._connection.http.our_state is not h11.SEND_RESPONSE

    def allows_waiting(self) -> bool:
        return self._connection.allows_waiting()

    async def read(self) -> bytes:
        connection = self._connection
        if connection.http.they_are_waiting_for_100_continue:
            await connection.send(h11.InformationalResponse(status_code=100, headers=[], reason="Continue"))
        if connection.http.their_state is not h11.SEND_BODY:
            return b""

        event = await connection.receive()
        if not isinstance(event, h11.Data):
            return b""
        if self._has_read:
            await next_turn()  # The buffer may hold thousands of tiny chunks.
        self._has_read = True
        return bytes(event.data)

    async def respond(self, page: Page, headers: Headers = ()) -> None:
        connection = self._connection
        # A request has no body if it is not chunked, and its Content-Length is missing or 0.
        has_body = self.header("transfer-encoding") or self.header("content-length") not in ((), ["0"])
        if not has_body and connection.http.their_state is h11.SEND_BODY:
            await connection.receive()  # h11 must report the end of the request, or the connection is not reused.
        await connection.respond(page, headers, with_body=self.method != "HEAD")

    async def send_chunk(self, data: bytes) -> None:
        await self._send_with_head(h11.Data(data=data))

    async def send_long_chunk(self, size: int, pieces: Iterable[bytes]) -> None:
        await self._send_with_head()
        await self._connection.send_data(size, pieces)

    async def end_chunks(self) -> None:
        await self._send_with_head(h11.EndOfMessage())

    async def _send_with_head(self, *events: h11.Event) -> None:
        """Send the head of a chunked response unless it has been sent already, and then `events`."""
        head = [] if self.has_responded else [self._connection.head(HTTPStatus.OK, [("Content-Type", JSON)])]
        await self._connection.send(*head, *events)


def sliced(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Divide the pieces that exceed `PIECE_BYTES`, and omit empty ones."""
    return (piece[start : start + PIECE_BYTES] for piece in pieces for start in range(0, len(piece), PIECE_BYTES))


def headers_too_large() -> HttpError:
    """Return the error for a request whose head exceeds `HEADER_BYTES_MAX`."""
    problem = f"the headers are larger than HEADER_BYTES_MAX ({HEADER_BYTES_MAX} bytes)"
    return HttpError(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, problem)
