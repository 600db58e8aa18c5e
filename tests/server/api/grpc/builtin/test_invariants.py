"""Tests the invariants of the built-in engine that cannot be observed from outside.

`../test_abuse.py` covers E1 and E2, and `test_unread.py` covers E4, E5 and E9.
"""

import gc
import zlib
from collections.abc import Iterator
from random import Random

import pytest
from grpc import StatusCode

from ostraka_server.api.grpc.builtin import connection, server
from ostraka_server.api.grpc.builtin.inflater import STEP_INPUT_BYTES, STEP_OUTPUT_BYTES, Inflater
from ostraka_server.api.grpc.builtin.rpc import Rpc
from ostraka_server.api.grpc.builtin.wire import RpcFailure
from ostraka_server.api.grpc.policy import STREAM_WINDOW_BYTES
from ostraka_server.api.http2 import borrowing, protocol
from ostraka_server.base.config import Limits
from ostraka_server.base.flow.budget import TURN_COST_MAX
from tests.rigs import http2_client as h2
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.http2_client import END_STREAM, Http2Client, message
from tests.rigs.memory_port import METHODS, UNARY, UPLOAD, MemoryPort

LARGE = message(bytes(100_000))
ROOM_FOR_TWO = Limits(calls_in_flight_bytes_max=2 * len(LARGE))
DEFLATE = (("grpc-encoding", "deflate"),)


async def begin_large(port: MemoryPort, client: Http2Client) -> int:
    """Send only the prefix of a large request."""
    client.send_data(stream := client.start(UNARY), LARGE[:5])
    await port.settle()
    await client.round_trip()
    return stream


def is_admitted(client: Http2Client, stream: int) -> bool:
    return client.send_window(stream) > client.server_settings[h2.INITIAL_WINDOW_SIZE]


@pytest.mark.parametrize("ending", ["arrives", "is reset"])
@virtual_time
async def test_e3_a_large_request_waits_for_an_earlier_one(clock: VirtualClock, ending: str) -> None:
    port = MemoryPort(clock, ROOM_FOR_TWO)
    client = await port.client()
    streams = [await begin_large(port, client) for _ in range(4)]
    assert [is_admitted(client, each) for each in streams] == [True, True, False, False]
    if ending == "arrives":
        await client.send_body(streams[0], LARGE[5:])
    else:
        client.send(h2.reset(streams[0]))
    await port.settle()
    await client.round_trip()
    assert [is_admitted(client, each) for each in streams[1:]] == [True, True, False]
    await port.close()


@virtual_time
async def test_e3_a_client_that_stalls_does_not_block_the_large_requests_of_another(clock: VirtualClock) -> None:
    port = MemoryPort(clock, ROOM_FOR_TWO)
    stalled, other = await port.client(), await port.client()
    for _ in range(3):
        await begin_large(port, stalled)
    first, second = await begin_large(port, other), await begin_large(port, other)
    assert is_admitted(other, first) and not is_admitted(other, second)
    for stream in first, second:
        await other.send_body(stream, LARGE[5:])
        assert (await other.response(stream)).messages == [LARGE[5:]]
    await port.close()


@virtual_time
async def test_e3_incomplete_requests_are_limited_but_each_connection_has_a_few(
    clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "INCOMPLETE_REQUESTS_MAX", 20)
    port = MemoryPort(clock)
    for accepted in 20, connection.ASSURED_STREAMS:
        client = await port.client()
        for _ in range(accepted + 1):
            last = client.start(UNARY)
            await port.settle()
        assert (await client.response(last)).reset == h2.REFUSED_STREAM and len(client.responses) == 1
    await port.close()


@virtual_time
async def test_e7_a_request_keeps_its_reservation_until_it_has_been_inflated(clock: VirtualClock) -> None:
    port, data = MemoryPort(clock), Random(1).randbytes(200_000)
    client, body = await port.client(), message(zlib.compress(data), is_compressed=True)
    async with port.server.inflating:
        await client.send_body(stream := client.start(UNARY, DEFLATE), body)
        await port.settle()
        assert (port.server.reserved_bytes, port.server.incomplete_requests) == (len(body), 1)
        client.send_data(small := client.start(UNARY, DEFLATE), message(zlib.compress(b"hi"), is_compressed=True))
        assert (await client.response(small)).messages == [b"hi"]
    assert (await client.response(stream)).messages == [data]
    await port.close()


def inflated(data: bytes) -> bytes:
    inflater = Inflater(data, zlib.MAX_WBITS)
    while not inflater.is_done:
        before = len(inflater.output)
        assert inflater.next_cost < TURN_COST_MAX
        inflater.step()
        assert len(inflater.output) - before <= STEP_OUTPUT_BYTES
    return bytes(inflater.output)


@pytest.mark.parametrize("level", [0, 9])
@pytest.mark.parametrize("size", [0, *range(STEP_INPUT_BYTES - 12, STEP_INPUT_BYTES - 9), STEP_OUTPUT_BYTES, 300_000])
def test_e7_a_message_may_end_anywhere_in_a_step(level: int, size: int) -> None:
    """Level 0 adds 11 bytes, so one of these messages ends exactly with the input of a step."""
    whole = zlib.compress(bytes(size), level)
    assert inflated(whole) == bytes(size)
    for damaged in whole[:-1], whole + b"x":
        with pytest.raises(RpcFailure, match="truncated, or is followed by other data"):
            inflated(damaged)


@pytest.fixture
def without_garbage_collection() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@pytest.mark.deep
@pytest.mark.usefixtures("without_garbage_collection")
@virtual_time
async def test_e8_a_finished_rpc_is_freed_while_its_connection_stays_open(clock: VirtualClock) -> None:
    def count_rpcs() -> int:
        return sum(type(each) is Rpc for each in gc.get_objects())

    port, before = MemoryPort(clock), count_rpcs()
    client = await port.client()
    for method in (*METHODS, "/no/method"):
        for body in message(b"hello"), message(b"abort"), message(b"x")[:-1], message(b"x", is_compressed=True), b"":
            client.send_data(client.start(method, DEFLATE), body, END_STREAM)
        client.send(h2.reset(client.start(method)))
        for body in b"", message(b"sleep"):
            client.send_data(client.start(method, [("grpc-timeout", "100m")]), body)
            client.send_data(stream := client.start(method), body)
            await port.settle()
            client.send(h2.reset(stream))
    await clock.sleep(0.2)
    await client.round_trip()
    assert StatusCode.DEADLINE_EXCEEDED.value[0] in {each.status for each in client.responses.values()}
    assert count_rpcs() == before
    await port.close()


async def after_a_large_request(port: MemoryPort) -> Http2Client:
    client = await port.client()
    assert (await client.call(UNARY, LARGE[5:])).messages == [LARGE[5:]]
    return client


def send_now(client: Http2Client, stream: int, data: bytes) -> None:
    """Send data without reading what the server has announced meanwhile."""
    for at in range(0, len(data), h2.FRAME_BYTES):
        client.send_data(stream, data[at : at + h2.FRAME_BYTES])


@virtual_time
async def test_e10_further_large_requests_need_no_round_trip_for_their_window(clock: VirtualClock) -> None:
    port = MemoryPort(clock)
    client = await after_a_large_request(port)

    for _ in range(2 * borrowing.BORROWED_BYTES_MAX // len(LARGE)):
        stream = client.start(UNARY)
        assert client.send_window(stream) >= len(LARGE)
        send_now(client, stream, LARGE)
        assert (await client.response(stream)).messages == [LARGE[5:]]
    await port.close()


@virtual_time
async def test_e10_only_some_connections_get_large_windows(
    clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "WIDENED_CONNECTIONS_MAX", 1)
    port = MemoryPort(clock)
    await after_a_large_request(port)
    second = await after_a_large_request(port)
    assert second.server_settings[h2.INITIAL_WINDOW_SIZE] == STREAM_WINDOW_BYTES

    port.sockets[0].abort()
    await port.settle()
    await second.call(UNARY, LARGE[5:])
    assert second.server_settings[h2.INITIAL_WINDOW_SIZE] >= len(LARGE)
    await port.close()


@pytest.mark.parametrize("obeys", [True, False])
@virtual_time
async def test_e10_large_windows_end_when_their_data_is_not_read(
    clock: VirtualClock, monkeypatch: pytest.MonkeyPatch, obeys: bool
) -> None:
    monkeypatch.setattr(borrowing, "BORROWED_BYTES_MAX", len(LARGE))
    port = MemoryPort(clock, ROOM_FOR_TWO)
    client = await after_a_large_request(port)
    streams = [await begin_large(port, client) for _ in range(6)]
    if not obeys:
        monkeypatch.setattr(protocol, "CONNECTION_WINDOW_BYTES", len(LARGE))

    for stream in streams[2:]:  # These wait for the first two.
        send_now(client, stream, LARGE[5:-1])
    await port.settle()
    await client.round_trip()
    assert client.server_settings[h2.INITIAL_WINDOW_SIZE] == STREAM_WINDOW_BYTES

    if obeys:
        for stream in streams:
            await client.send_body(stream, LARGE[5:] if stream in streams[:2] else LARGE[-1:])
            assert (await client.response(stream)).messages == [LARGE[5:]]
    else:
        assert client.responses[streams[-1]].reset == h2.FLOW_CONTROL_ERROR
    await port.close()


async def upload_from_afar(port: MemoryPort, client: Http2Client, request: bytes, round_trips: int) -> int:
    """Fill the window of a new stream with requests once in every 120 ms, and return the last window."""
    stream = client.start(UPLOAD)
    sent = 0
    for _ in range(round_trips):
        window = client.send_window(stream)
        send_now(client, stream, (request * (window // len(request) + 2))[sent % len(request) :][:window])
        sent += window
        await port.clock.sleep(0.12)
        await client.call(UNARY, b"")
    return client.send_window(stream)


@pytest.mark.deep
@pytest.mark.parametrize(("size", "round_trips"), [(4000, 9), (50_000, 9), (1 << 20, 6)])
@virtual_time
async def test_e11_a_distant_stream_gets_a_large_window(clock: VirtualClock, size: int, round_trips: int) -> None:
    port = MemoryPort(clock)
    assert await upload_from_afar(port, await port.client(), message(bytes(size)), round_trips) > 5_000_000
    await port.close()


@virtual_time
async def test_e11_a_stream_that_is_read_slowly_keeps_a_small_window(clock: VirtualClock) -> None:
    port = MemoryPort(clock)
    await upload_from_afar(port, await port.client(), message(b"s" * 4000), 20)
    assert port.server.read_ahead_bytes == 0
    await port.close()


@virtual_time
async def test_e11_the_windows_of_all_streams_are_bounded(clock: VirtualClock) -> None:
    port = MemoryPort(clock, ROOM_FOR_TWO)
    client = await port.client()
    windows = [await upload_from_afar(port, client, message(bytes(16_000)), 1) for _ in range(20)]
    assert 0 < sum(windows) - 20 * STREAM_WINDOW_BYTES <= ROOM_FOR_TWO.calls_in_flight_bytes_max
    await port.close()


@virtual_time
async def test_a_slow_upload_gets_signs_of_life(clock: VirtualClock) -> None:
    port = MemoryPort(clock)
    client = await port.client()
    stream = await begin_large(port, client)
    window = client.send_window(0)

    await clock.sleep(1.1 * protocol.ACKNOWLEDGE_S)
    client.send_data(stream, bytes(h2.FRAME_BYTES))
    await client.until(lambda: client.send_window(0) >= window)
    await port.close()
