"""The HTTP port: pages, error responses, and misbehaving or silent clients."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from http import HTTPStatus

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ostraka_server.api import PortTaken
from ostraka_server.api.http.page_server import CONNECTION_S, CONNECTIONS_MAX, REQUEST_BYTES_MAX, PageServer, Restricted
from ostraka_server.api.http.server import Page
from ostraka_server.base.config import Address
from ostraka_server.routing.peers.frames import encode, other_protocol
from ostraka_server.wire.replica_pb2 import Frame, Hello
from tests.rigs.clocks import ManualClock
from tests.server.api.http.client import respond

PAGE = Page(HTTPStatus.SERVICE_UNAVAILABLE, "application/json", b'{"ready": false}\n')
ANY_PORT = Address("127.0.0.1", 0)


class LingeringClock(ManualClock):
    """A manual clock on which a closing connection can sleep."""

    async def sleep(self, seconds: float) -> None:
        woken = asyncio.Event()
        self.call_at(self.now() + seconds, woken.set)
        await woken.wait()


def server(clock: ManualClock | None = None) -> PageServer:
    return PageServer({"/readyz": lambda: PAGE}, clock or LingeringClock())


def head(request: str) -> bytes:
    """Return the status line of the response, without the HTTP version."""
    line, _, _ = respond(server(), request.encode()).partition(b"\r\n")
    assert line.startswith(b"HTTP/1.1 ")
    return line.removeprefix(b"HTTP/1.1 ")


def test_page_is_served_with_its_headers_and_body() -> None:
    response = respond(server(), b"GET /readyz HTTP/1.1\r\nHost: n1")
    headers, _, body = response.partition(b"\r\n\r\n")
    assert headers.split(b"\r\n") == [
        b"HTTP/1.1 503 Service Unavailable",
        b"Content-Type: application/json",
        b"Content-Length: 17",
        b"Cache-Control: no-store",
        b"Content-Security-Policy: default-src 'self'; img-src data:; form-action 'none'; frame-ancestors 'none'",
        b"X-Content-Type-Options: nosniff",
        b"Connection: close",
    ]
    assert body == PAGE.body


def test_head_is_the_page_without_its_body() -> None:
    response = respond(server(), b"HEAD /readyz HTTP/1.1")
    assert b"Content-Length: 17\r\n" in response
    assert response.endswith(b"\r\n\r\n")


@pytest.mark.parametrize(
    ("request_line", "status"),
    [
        ("GET /readyz?verbose=1 HTTP/1.0", b"503 Service Unavailable"),
        ("GET / HTTP/1.1", b"404 Not Found"),
        ("GET /../readyz HTTP/1.1", b"404 Not Found"),
        ("POST /readyz HTTP/1.1", b"405 Method Not Allowed"),
        ("GET /readyz", b"400 Bad Request"),
        ("GET  /readyz HTTP/1.1", b"400 Bad Request"),
        ("GET /readyz SPDY/3", b"400 Bad Request"),
        ("", b"400 Bad Request"),
    ],
)
def test_status_code_matches_the_request_line(request_line: str, status: bytes) -> None:
    assert head(request_line) == status


def test_not_found_response_lists_the_available_paths() -> None:
    assert respond(server(), b"GET / HTTP/1.1").endswith(b"Not Found: the available paths are /readyz\n")


@given(st.binary())
def test_arbitrary_bytes_get_a_response(request: bytes) -> None:
    assert respond(server(), request).startswith(b"HTTP/1.1 ")


type Connect = Callable[[], Awaitable[tuple[asyncio.StreamReader, asyncio.StreamWriter]]]


@asynccontextmanager
async def listening(server: PageServer) -> AsyncIterator[Connect]:
    address = await server.listen(ANY_PORT)
    writers: list[asyncio.StreamWriter] = []

    async def connect() -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(*address)
        writers.append(writer)
        return reader, writer

    try:
        yield connect
    finally:
        for writer in writers:
            writer.close()
        await server.close(0)


async def read_all(reader: asyncio.StreamReader) -> bytes:
    """Read until the server closes or resets the connection."""
    try:
        return await reader.read()
    except ConnectionResetError:
        return b""


def test_a_node_that_sends_a_hello_learns_immediately_that_this_is_an_http_port() -> None:
    async def main() -> None:
        async with listening(server()) as connect:
            reader, writer = await connect()
            writer.write(encode(Frame(hello=Hello(cluster_name="shop"))))
            writer.write_eof()
            assert "this is an HTTP port" in other_protocol(await read_all(reader))

    asyncio.run(main())


def test_fragmented_request_gets_one_response_and_the_connection_is_closed() -> None:
    async def main() -> None:
        async with listening(server()) as connect:
            reader, writer = await connect()
            for piece in (b"GET /rea", b"dyz HTTP/1.1\r\nHost: n1\r\n\r", b"\nGET /readyz HTTP/1.1\r\n\r\n"):
                writer.write(piece)
                await writer.drain()
            response = await read_all(reader)
            assert response.count(b"HTTP/1.1 503") == 1
            assert response.endswith(PAGE.body)

    asyncio.run(main())


@pytest.mark.parametrize("ending", ["result", "exception", "deadline"])
def test_an_asynchronous_handler_delays_or_breaks_only_its_own_connection(ending: str) -> None:
    async def main() -> None:
        clock, started, result = LingeringClock(), asyncio.Event(), asyncio.Future[Page]()

        async def slow(credentials: object) -> Page:
            started.set()
            return await result

        async with listening(PageServer({"/slow": Restricted(slow), "/readyz": lambda: PAGE}, clock)) as connect:
            reader, writer = await connect()
            writer.write(b"GET /slow HTTP/1.1\r\n\r\n")
            writer.write_eof()
            await started.wait()
            other_reader, other_writer = await connect()
            other_writer.write(b"GET /readyz HTTP/1.1\r\n\r\n")
            expected = await read_all(other_reader)
            assert expected.endswith(PAGE.body)
            if ending == "result":
                result.set_result(PAGE)
            elif ending == "exception":
                result.set_exception(RuntimeError("a bug in the handler"))
            else:
                clock.advance(CONNECTION_S)
            assert await read_all(reader) == (expected if ending == "result" else b"")
            assert result.cancelled() == (ending == "deadline")

    asyncio.run(main())


@pytest.mark.parametrize(("size", "status"), [(REQUEST_BYTES_MAX, b"503"), (REQUEST_BYTES_MAX + 1, b"431")])
def test_the_size_limit_of_a_complete_head_is_exact(size: int, status: bytes) -> None:
    assert head("GET /readyz HTTP/1.1\r\nPadding: x".ljust(size)).startswith(status)


@pytest.mark.parametrize(
    ("sent", "status"), [(b"", b""), (b"GET /rea", b""), (b"GET /readyz HTTP/1.1\r\n\r\n", b"503")]
)
def test_a_half_closed_connection_gets_a_response_only_to_a_whole_request(sent: bytes, status: bytes) -> None:
    async def main() -> None:
        async with listening(server()) as connect:
            reader, writer = await connect()
            writer.write(sent)
            writer.write_eof()
            assert (await read_all(reader))[9:12] == status

    asyncio.run(main())


def test_oversized_request_head_is_rejected() -> None:
    async def main() -> None:
        async with listening(server()) as connect:
            reader, writer = await connect()
            writer.write(b"GET /readyz HTTP/1.1\r\n".ljust(REQUEST_BYTES_MAX + 1, b"x"))
            assert (await reader.readline()).startswith(b"HTTP/1.1 431 ")

    asyncio.run(main())


@pytest.mark.deep
def test_rejection_of_a_long_head_arrives_while_the_client_still_writes() -> None:
    """Closing a connection with unread data resets it, which would discard the response."""

    async def main() -> None:
        http = server()
        async with listening(http) as connect:
            for _ in range(10):
                reader, writer = await connect()
                writer.write(b"GET /" + b"x" * (8 << 20))
                await writer.drain()
                assert (await read_all(reader)).startswith(b"HTTP/1.1 431 ")
                writer.close()
                await writer.wait_closed()

    asyncio.run(main())


def test_silent_client_is_disconnected_after_the_timeout() -> None:
    async def main() -> None:
        clock = LingeringClock()
        http = server(clock)
        async with listening(http) as connect:
            (silent, _), (slow, writer) = await connect(), await connect()
            writer.write(b"\x16\x03\x01")  # A TLS hello, as sent by a client that uses https.
            reader, another = await connect()
            another.write(b"GET /readyz HTTP/1.1\r\n\r\n")
            assert await read_all(reader)  # This proves that the two earlier connections were accepted too.
            clock.advance(CONNECTION_S)
            assert await read_all(silent) == await read_all(slow) == b""
            assert not http.connections

    asyncio.run(main())


def test_connections_are_limited_and_closing_one_frees_capacity() -> None:
    async def main() -> None:
        async with listening(server()) as connect:
            held = [await connect() for _ in range(CONNECTIONS_MAX)]
            rejected, _ = await connect()
            assert await read_all(rejected) == b""
            reader, writer = held[0]
            writer.write(b"GET /readyz HTTP/1.1\r\n\r\n")
            assert (await read_all(reader)).endswith(PAGE.body)
            reader, writer = await connect()
            writer.write(b"GET /readyz HTTP/1.1\r\n\r\n")
            assert (await read_all(reader)).endswith(PAGE.body)

    asyncio.run(main())


def test_port_in_use_error_names_the_address_and_the_remedy() -> None:
    async def main() -> None:
        with socket.create_server(("127.0.0.1", 0)) as taken:
            address = Address(*taken.getsockname())
            with pytest.raises(PortTaken) as caught:
                await server().listen(address)
        assert str(address) in str(caught.value)
        assert "set listen_http" in str(caught.value)

    asyncio.run(main())
