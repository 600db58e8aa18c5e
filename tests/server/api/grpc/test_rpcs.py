"""The engine implements gRPC's statuses, metadata, deadlines, cancellation, half-close and compression."""

import gzip
import json
import tracemalloc
import zlib
from typing import Any

import pytest

from ostraka_server.base.config import Limits
from tests.rigs import http2_client as h2
from tests.rigs.http2_client import END_STREAM, Headers, Http2Client, connect, message
from tests.server.api.grpc.echo import (
    CHAT,
    COLLECT,
    FAIL,
    HOLD,
    INSPECT,
    REPEAT,
    UNARY,
    call_compressed,
    echo_server,
    noise,
    on_new_loop,
)

OK, DEADLINE_EXCEEDED, NOT_FOUND, RESOURCE_EXHAUSTED, UNIMPLEMENTED, INTERNAL = 0, 4, 5, 8, 12, 13
COMPRESS = {"gzip": gzip.compress, "deflate": zlib.compress}


async def inspected(client: Http2Client, headers: Headers = ()) -> Any:
    (response,) = (await client.call(INSPECT, b"", headers)).messages
    return json.loads(response)


# Statuses and metadata


@on_new_loop
async def test_a_response_has_headers_a_message_and_trailers() -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        response = await client.call(UNARY, b"hello")
        headers, trailers = response.blocks
        assert next(iter(headers.items())) == (":status", "200")
        assert (headers["content-type"], trailers["grpc-status"]) == ("application/grpc", "0")
        assert "grpc-status" not in headers and ":status" not in trailers
        assert response.messages == [b"hello"]


@pytest.mark.parametrize(("path", "status"), [(FAIL, NOT_FOUND), ("/test.Echo/Missing", UNIMPLEMENTED)])
@on_new_loop
async def test_an_error_without_a_response_has_only_trailers(path: str, status: int) -> None:
    """gRPC's clients retry an RPC only if they have not received its headers separately."""
    async with echo_server() as echo, connect(echo.address) as client:
        response = await client.call(path, b"why")
        (block,) = response.blocks
        assert (block[":status"], block["content-type"], response.status) == ("200", "application/grpc", status)
        assert not response.body


@on_new_loop
async def test_the_message_of_a_status_is_percent_encoded() -> None:
    text = "100% of\tключ\r\n😀 +~"
    async with echo_server() as echo, connect(echo.address) as client:
        response = await client.call(FAIL, text.encode())
        assert response.trailers["grpc-message"] == "100%25 of%09%D0%BA%D0%BB%D1%8E%D1%87%0D%0A%F0%9F%98%80 +~"
        assert response.details == text


@on_new_loop
async def test_the_handler_receives_the_metadata_of_the_application() -> None:
    sent = [("text", "a%20b"), ("text", "again"), ("empty", ""), ("plain-bin", "AP8"), ("padded-bin", "AP8=")]
    reserved = [("grpc-timeout", "1H"), ("grpc-encoding", "gzip"), ("grpc-accept-encoding", "gzip")]
    async with echo_server() as echo, connect(echo.address) as client:
        known = await inspected(client, [*reserved, *sent])
        assert known["metadata"] == [*map(list, sent[:3]), ["plain-bin", [0, 255]], ["padded-bin", [0, 255]]]
        assert known["peer"] == "ipv4:{}:{}".format(*client.writer.get_extra_info("sockname"))


@pytest.mark.parametrize("value", ["", "AA", "+/8", "+/+/"])
@on_new_loop
async def test_binary_trailers_are_base64_without_padding(value: str) -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        response = await client.call(FAIL, b"", [("echo-bin", value + "=" * (-len(value) % 4)), ("echo", "a%20b")])
        assert (response.trailers["echo-bin"], response.trailers["echo"]) == (value, "a%20b")


# Deadlines and cancellation


@on_new_loop
async def test_the_handler_knows_the_deadline_in_every_unit() -> None:
    seconds = {"2H": 7200, "70M": 4200, "900S": 900, "600000m": 600, "99999999u": 100}
    async with echo_server() as echo, connect(echo.address) as client:
        assert (await inspected(client))["seconds"] is None
        for timeout, expected in seconds.items():
            assert 0.5 * expected < (await inspected(client, [("grpc-timeout", timeout)]))["seconds"] < expected + 1


@pytest.mark.parametrize("path", [HOLD, CHAT])
@pytest.mark.parametrize("timeout", ["0n", "20000000n"])
@on_new_loop
async def test_the_server_ends_only_the_rpcs_whose_deadline_has_passed(path: str, timeout: str) -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        streams = [client.start(path, [("grpc-timeout", each)]) for each in ("1H", timeout, "40m")]
        for stream in streams:
            await client.send_body(stream, message(b"hold"))
        assert [(await client.response(stream)).status for stream in streams[1:]] == 2 * [DEADLINE_EXCEEDED]
        echo.free.set()
        assert (await client.response(streams[0])).messages == [b"hold"]


@on_new_loop
async def test_a_deadline_ends_an_rpc_whose_request_is_incomplete() -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        await client.send_body(stream := client.start(UNARY, [("grpc-timeout", "20m")]), b"\0\0", end=False)
        assert (await client.response(stream)).status == DEADLINE_EXCEEDED
        assert not echo.requests


@on_new_loop
async def test_a_deadline_ends_an_rpc_whose_response_is_not_read() -> None:
    async with echo_server() as echo, connect(echo.address, {h2.INITIAL_WINDOW_SIZE: 1}) as client:
        client.opens_windows = False
        await client.send_body(stream := client.start(REPEAT, [("grpc-timeout", "50m")]), message(b"hello"))
        response = await client.response(stream)
        assert response.reset == h2.CANCEL or response.status == DEADLINE_EXCEEDED


@pytest.mark.parametrize("path", [HOLD, CHAT])
@on_new_loop
async def test_a_reset_cancels_only_its_own_handler(path: str) -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        cancelled, kept = client.start(path), client.start(path)
        for stream in (cancelled, kept):
            await client.send_body(stream, message(b"hold"))
            await echo.held.acquire()
        client.send(h2.reset(cancelled))
        await echo.cancelled.acquire()
        echo.free.set()
        assert (await client.response(kept)).messages == [b"hold"]
        assert not client.responses[cancelled].body


@on_new_loop
async def test_a_reset_stream_frees_its_place_before_its_context_is_collected() -> None:
    async with echo_server(Limits(streams_per_connection_max=16)) as echo, connect(echo.address) as client:
        for _ in range(40):
            await client.send_body(stream := client.start(HOLD), message(b""))
            await echo.held.acquire()
            client.send(h2.reset(stream))
            await echo.cancelled.acquire()
            assert (await client.call(UNARY, b"hello")).messages == [b"hello"]


@pytest.mark.parametrize("how", ["close", "abort", "write_eof"])
@on_new_loop
async def test_the_end_of_a_connection_cancels_its_handlers(how: str) -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        for path in (HOLD, CHAT):
            await client.send_body(client.start(path), message(b"hold"))
            await echo.held.acquire()
        getattr(client.writer.transport, how)()
        for _ in range(2):
            await echo.cancelled.acquire()


@on_new_loop
async def test_a_request_that_is_reset_before_its_last_byte_never_reaches_the_handler() -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        await client.send_body(stream := client.start(UNARY), message(b"first")[:-1], end=False)
        await client.round_trip()
        client.send(h2.reset(stream))
        await client.call(UNARY, b"second")
        assert echo.requests == [b"second"]


# Half-close


@on_new_loop
async def test_responses_continue_after_the_client_has_ended_its_requests() -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        await client.send_body(stream := client.start(CHAT), message(b"first"), end=False)
        await client.until(lambda: client.responses[stream].messages)
        await client.send_body(stream, message(b"hold") + message(b"last"))
        await echo.held.acquire()
        echo.free.set()
        response = await client.response(stream)
        assert (response.messages, response.status) == ([b"first", b"hold", b"last"], OK)


@pytest.mark.parametrize(("path", "responses"), [(COLLECT, [b""]), (CHAT, [])])
@on_new_loop
async def test_a_stream_of_requests_may_end_with_its_headers(path: str, responses: list[bytes]) -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        response = await client.response(client.start(path, end=True))
        assert (response.messages, response.status) == (responses, OK)


@on_new_loop
async def test_a_unary_rpc_completes_before_its_half_close_and_then_releases_its_stream() -> None:
    async with echo_server() as echo, connect(echo.address) as client:
        await client.send_body(stream := client.start(UNARY), message(b"hello"), end=False)
        response = await client.response(stream)
        await client.until(lambda: response.reset is not None)
        assert (response.messages, response.status, response.reset) == ([b"hello"], OK, h2.NO_ERROR)
        client.send_data(stream, b"", END_STREAM)  # It may have been on its way.
        assert (await client.call(UNARY)).status == OK


# Compression


@pytest.mark.deep
@pytest.mark.parametrize("encoding", COMPRESS)
@pytest.mark.parametrize("size", [0, 100, 64 << 10, 1_500_000])
@on_new_loop
async def test_a_compressed_request_is_inflated(encoding: str, size: int) -> None:
    request = (noise(1000) * (size // 1000 + 1))[:size]
    async with echo_server() as echo, connect(echo.address) as client:
        assert (await call_compressed(client, encoding, COMPRESS[encoding](request))).messages == [request]


@on_new_loop
async def test_each_message_of_a_stream_says_whether_it_is_compressed() -> None:
    compressed = message(gzip.compress(b"compressed"), is_compressed=True)
    async with echo_server() as echo, connect(echo.address) as client:
        stream = client.start(COLLECT, [("grpc-encoding", "gzip")])
        await client.send_body(stream, compressed + message(b"plain") + compressed)
        assert (await client.response(stream)).messages == [b"compressed,plain,compressed"]


@pytest.mark.parametrize("encoding", COMPRESS)
@pytest.mark.parametrize("limit", [1000, 200_000])
@on_new_loop
async def test_the_size_limit_applies_to_the_inflated_request(encoding: str, limit: int) -> None:
    async with echo_server(request_bytes_max=limit) as echo, connect(echo.address) as client:
        for size, status in (limit + 1, RESOURCE_EXHAUSTED), (limit, OK):
            assert (await call_compressed(client, encoding, COMPRESS[encoding](bytes(size)))).status == status
        assert echo.requests == [bytes(limit)]


@on_new_loop
async def test_the_builtin_engine_stops_inflating_soon_after_the_limit() -> None:
    compressed = gzip.compress(bytes(32 << 20), 1)
    async with echo_server(request_bytes_max=1 << 20) as echo, connect(echo.address) as client:
        tracemalloc.start()
        try:
            assert (await call_compressed(client, "gzip", compressed)).status == RESOURCE_EXHAUSTED
            assert tracemalloc.get_traced_memory()[1] < 6 << 20
        finally:
            tracemalloc.stop()


@pytest.mark.parametrize("size", [100, 200_000])
@on_new_loop
async def test_a_request_that_cannot_be_inflated_completely_never_reaches_the_handler(size: int) -> None:
    whole = gzip.compress(bytes(size))
    damaged = b"not gzip", whole[:-1], whole[:-5] + b"wrong", whole + b"more", whole + whole
    async with echo_server() as echo, connect(echo.address) as client:
        assert [(await call_compressed(client, "gzip", each)).status for each in damaged] == 5 * [INTERNAL]
        assert not echo.requests
