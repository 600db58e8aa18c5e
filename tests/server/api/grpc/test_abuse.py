"""A client that misbehaves gets bounded memory and a bounded part of each iteration, and disturbs no other client.

Most tests run the built-in engine without sockets. They count its function calls instead of measuring time, so they do
not depend on the engine's own estimate of its costs. The last tests check it from outside.
"""

import asyncio
import sys
import tracemalloc
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from grpc import StatusCode

from ostraka._transport.http2 import TlsSession
from ostraka._util.clock import BootClock, next_turn
from ostraka_server.api.grpc.builtin.connection import INPUT_BYTES_MAX
from ostraka_server.api.grpc.policy import DEAD_UNANSWERED_MS, HANDSHAKE_TIMEOUT_MS
from ostraka_server.api.http2.protocol import OUTPUT_BYTES_MAX
from ostraka_server.base.config import Limits
from ostraka_server.replica.calls.unsent import WRITE_TIMEOUT_MS
from tests.rigs import http2_client as h2
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.http2_client import CONTINUATION, DATA, END_HEADERS, END_STREAM, HEADERS, Http2Client, frame, message
from tests.rigs.memory_port import CHAT, DOWNLOAD, READ_BYTES, UNARY, MemoryPort, Service
from tests.server.api.grpc.echo import on_new_loop
from tests.server.api.grpc.tls_clients import context_of
from tests.server.api.serving import serving
from tests.server.base.tls.organization import Organization

CALLS_MAX = 50_000
"""The limit on the function calls of one iteration, which then take at most about 25 ms."""

ZLIB_INPUT_BYTES_PER_CALL, ZLIB_OUTPUT_BYTES_PER_CALL = 4, 200
"""How much input and how much output zlib processes in the time of a function call, if the input is hostile."""

ITERATIONS_MAX = 20
"""The number of iterations within which another client's RPC must complete."""

DEFLATE = (("grpc-encoding", "deflate"),)
EMPTY_RESPONSE, LARGE_RESPONSE, LARGE_BYTES = b"k\0", b"k\xff", 255 << 10
"""The requests for these responses, and the size of the large one."""

NEWEST_HEADER = b"\xbe"
"""The index that repeats the last header which was added to HPACK's table."""


def opening(client: Http2Client, path: str, headers: h2.Headers = (), more: bytes = b"") -> tuple[int, bytes]:
    """Return a new stream and its HEADERS frame, whose block ends with `more`."""
    stream = client.new_stream()
    return stream, frame(HEADERS, END_HEADERS, stream, client.header_block(path, headers) + more)


def requests(client: Http2Client, count: int, body: bytes, headers: h2.Headers = (), more: bytes = b"") -> bytes:
    opened = (opening(client, UNARY, headers, more) for _ in range(count))
    return b"".join(start + frame(DATA, END_STREAM, stream, body) for stream, start in opened)


def deflated(data: bytes) -> bytes:
    return message(zlib.compress(data), is_compressed=True)


def rapid_resets(client: Http2Client) -> bytes:
    return b"".join(start + h2.reset(stream) for stream, start in (opening(client, UNARY) for _ in range(1000)))


def empty_data(client: Http2Client) -> bytes:
    stream, start = opening(client, CHAT)
    return start + frame(DATA, 0, stream) * 12_000 + h2.reset(stream)


def empty_messages(client: Http2Client) -> bytes:
    stream, start = opening(client, CHAT)
    return start + frame(DATA, END_STREAM, stream, message(b"") * 3000)


def tiny_window_updates(client: Http2Client) -> bytes:
    stream, start = opening(client, UNARY)
    request = (
        h2.settings({h2.INITIAL_WINDOW_SIZE: 0}) + start + frame(DATA, END_STREAM, stream, message(LARGE_RESPONSE))
    )
    return request + frame(h2.WINDOW_UPDATE, 0, stream, (1).to_bytes(4)) * 10_000 + h2.reset(stream)


def small_compressed_messages(client: Http2Client) -> bytes:
    stream, start = opening(client, CHAT, DEFLATE)
    return start + frame(DATA, END_STREAM, stream, deflated(EMPTY_RESPONSE + bytes(60_000)) * 150)


def empty_deflate_blocks(client: Http2Client) -> bytes:
    blocks = b"\x78\x9c" + b"\0\0\0\xff\xff" * 3000 + b"\x03\0" + (1).to_bytes(4)
    return requests(client, 30, message(blocks, is_compressed=True), DEFLATE)


FLOODS: dict[str, Callable[[Http2Client], bytes]] = {
    "streams that are reset immediately": rapid_resets,
    "PING acknowledgements": lambda _: frame(h2.PING, h2.ACK, 0, bytes(8)) * 12_000,
    "SETTINGS": lambda _: h2.settings({}) * 6000,
    "frames of an unknown type": lambda _: frame(0x77) * 28_000,
    "empty DATA": empty_data,
    "empty messages": empty_messages,
    "tiny window updates": tiny_window_updates,
    "hundreds of indexed headers": lambda client: requests(
        client, 60, message(b""), [("a-bin", "")], NEWEST_HEADER * 400
    ),
    "headers that expand 4000 times": lambda client: b"".join(
        start + h2.reset(stream)
        for stream, start in (opening(client, UNARY, [("a", "v" * 3800)], NEWEST_HEADER * 12_000) for _ in range(5))
    ),
    "thousands of joined values": lambda client: requests(client, 500, message(b""), [("a-bin", "," * 3000)]),
    "small requests that inflate": small_compressed_messages,
    "requests that inflate beyond the limit": lambda client: requests(client, 8, deflated(bytes(5 << 20)), DEFLATE),
    "empty deflate blocks": empty_deflate_blocks,
}
"""Input that the built-in engine tolerates in any amount. Each flood is too large for one iteration."""


def endless_block(client: Http2Client, payload: bytes) -> bytes:
    stream = client.new_stream()
    return frame(HEADERS, 0, stream, client.header_block(UNARY)) + frame(CONTINUATION, 0, stream, payload) * 2000


FATAL: dict[str, Callable[[Http2Client], bytes]] = {
    "PING": lambda _: frame(h2.PING, 0, 0, bytes(8)) * 12_000,
    "endless empty CONTINUATION": lambda client: endless_block(client, b""),
    "endless CONTINUATION": lambda client: endless_block(client, b"\0\x01a\x7e" + b"v" * 126 + b"\x82" * 100),
}
"""Input for which the built-in engine closes the connection."""


class CountedZlib:
    """A `zlib.decompressobj` that adds its work to the last of `calls`."""

    def __init__(self, real: Any, calls: list[int]) -> None:
        self._real, self._calls = real, calls

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def decompress(self, data: bytes, size_max: int = 0) -> bytes:
        output: bytes = self._real.decompress(data, size_max)
        self._calls[-1] += (len(data) - len(self._real.unconsumed_tail)) // ZLIB_INPUT_BYTES_PER_CALL
        self._calls[-1] += len(output) // ZLIB_OUTPUT_BYTES_PER_CALL
        return output


@contextmanager
def bounded_iterations(calls_max: int = CALLS_MAX) -> Iterator[None]:
    """Check that no iteration of the event loop makes more than `calls_max` function calls."""
    calls, real = [0], zlib.decompressobj

    def count(running: Any, event: str, argument: object) -> None:
        if event == "call" and running.f_code.co_name == "_run_once":
            calls.append(0)
        elif event in ("call", "c_call"):
            calls[-1] += 1

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(zlib, "decompressobj", lambda bits: CountedZlib(real(bits), calls))
        sys.setprofile(count)
        try:
            yield
        finally:
            sys.setprofile(None)
    assert max(calls) <= calls_max


@contextmanager
def memory_below(peak_bytes: int) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < peak_bytes
    finally:
        tracemalloc.stop()


async def discard(reader: asyncio.StreamReader) -> None:
    while await reader.read(READ_BYTES):
        pass


async def check_served(client: Http2Client) -> None:
    """Check that an RPC succeeds within `ITERATIONS_MAX` iterations."""
    call = asyncio.create_task(client.call(UNARY, b"hello"))
    for _ in range(ITERATIONS_MAX):
        await next_turn()
    assert call.done() and call.result().messages == [b"hello"]


async def flooded(port: MemoryPort, client: Http2Client, other: Http2Client, data: bytes) -> None:
    """Send the data and discard the responses, while another client is served."""
    reading = asyncio.create_task(discard(client.reader))
    client.send(data)
    await check_served(other)
    await port.settle()
    reading.cancel()
    await asyncio.wait([reading])


@pytest.mark.deep
@pytest.mark.parametrize("flood", FLOODS)
@virtual_time
async def test_a_flood_is_spread_over_iterations(clock: VirtualClock, flood: str) -> None:
    port = MemoryPort(clock)
    other, client, socket = await port.client(), await port.client(), port.sockets[-1]
    data = FLOODS[flood](client)
    with bounded_iterations(CALLS_MAX // 2):
        await flooded(port, client, other, data)
    assert not socket.unread and not socket.connection.http.is_closed
    await port.close()


@pytest.mark.deep
@pytest.mark.parametrize("flood", FLOODS)
@virtual_time
async def test_a_flood_leaves_no_memory_behind(clock: VirtualClock, flood: str) -> None:
    port = MemoryPort(clock)
    client, other = await port.client(), await port.client()
    client.grant(0, 1 << 30)
    first, second, used = FLOODS[flood](client), FLOODS[flood](client), []
    with memory_below(8 << 20):
        for data in first, second:
            await flooded(port, client, other, data)
            used.append(tracemalloc.get_traced_memory()[0])
    assert used[1] - used[0] < 32 << 10
    await port.close()


@pytest.mark.deep
@virtual_time
async def test_floods_on_many_connections_share_one_limit(clock: VirtualClock) -> None:
    port = MemoryPort(clock)
    clients = [await port.client() for _ in range(31)]
    with bounded_iterations():
        for client in clients[1:]:
            client.send(h2.settings({}) * 250)
        await check_served(clients[0])
        await port.settle()
    await port.close()


@pytest.mark.scaled
@pytest.mark.parametrize("attack", FATAL)
@virtual_time
async def test_an_attack_closes_only_its_own_connection(clock: VirtualClock, attack: str) -> None:
    port = MemoryPort(clock)
    other, client, socket = await port.client(), await port.client(), port.sockets[-1]
    client.send(FATAL[attack](client))
    with memory_below(2 << 20), bounded_iterations():
        await check_served(other)
        await client.until_closed()
    assert client.goaways[-1].code in (h2.ENHANCE_YOUR_CALM, h2.COMPRESSION_ERROR)
    await clock.sleep(DEAD_UNANSWERED_MS / 1000 + 0.1)
    assert socket.is_closing()
    await port.close()


@pytest.mark.deep
@virtual_time
async def test_deadlines_that_pass_together_are_spread_over_iterations(clock: VirtualClock) -> None:
    port = MemoryPort(clock)
    clients = [await port.client() for _ in range(2)]
    for client in clients:
        client.send(*(opening(client, UNARY, [("grpc-timeout", "1S")])[1] for _ in range(500)))
    await port.settle()
    with bounded_iterations():
        await clock.sleep(2)
    for client in clients:
        await client.round_trip()
        assert [each.status for each in client.responses.values()] == 500 * [StatusCode.DEADLINE_EXCEEDED.value[0]]
    await port.close()


@pytest.mark.deep
@virtual_time
async def test_settings_that_release_one_byte_of_many_responses_are_spread_over_iterations(clock: VirtualClock) -> None:
    port = MemoryPort(clock)
    clients = [await port.client({h2.INITIAL_WINDOW_SIZE: 0}) for _ in range(10)]
    for client in clients:
        client.send(requests(client, 400, message(b"hello")))
    await port.settle()
    with bounded_iterations():
        for client in clients:
            client.send(h2.settings({h2.INITIAL_WINDOW_SIZE: 1}))
        await port.settle()
    await port.close()


@pytest.mark.deep
@virtual_time
async def test_requests_that_wait_to_be_inflated_hold_only_their_compressed_bytes(clock: VirtualClock) -> None:
    port = MemoryPort(clock)
    client, other = await port.client(), await port.client()
    data = requests(client, 200, deflated(EMPTY_RESPONSE + bytes(100_000)), DEFLATE)
    with memory_below(4 << 20):
        client.send(data)
        await check_served(other)
        await port.settle()
    await client.round_trip()
    assert [each.messages for each in client.responses.values()] == 200 * [[b""]]
    await port.close()


@virtual_time
async def test_a_client_that_never_reads_is_no_longer_served_and_then_disconnected(clock: VirtualClock) -> None:
    port = MemoryPort(clock)
    other, client, socket = await port.client(), await port.client(), port.sockets[-1]
    await check_served(other)  # The first RPC of a process fills caches, which must not count below.

    # Each of these requests is answered with 12 kB of trailers, to which flow control does not apply.
    data = requests(client, 600, message(b"a" + b"x" * 5000))
    client.send(data)
    rpc_objects_bytes = 600 * 1000
    with memory_below(len(data) + rpc_objects_bytes + 3 * OUTPUT_BYTES_MAX):
        await check_served(other)
        await port.settle()
    assert socket.connection.http.input_bytes <= INPUT_BYTES_MAX + READ_BYTES
    assert port.service.requests < 300
    await clock.sleep(WRITE_TIMEOUT_MS / 1000 + 0.1)
    assert socket.is_closing()
    await port.close()


@pytest.mark.deep
@pytest.mark.parametrize("window", [0, h2.NUMBER_MAX])
@virtual_time
async def test_large_responses_that_are_not_read_are_bounded_and_arrive_later(clock: VirtualClock, window: int) -> None:
    port = MemoryPort(clock, Limits(unsent_bytes_max=1 << 20))
    client, other = await port.client({h2.INITIAL_WINDOW_SIZE: window}), await port.client()
    client.grant(0, 1 << 30)
    with memory_below(4 << 20):
        client.send(requests(client, 200, message(LARGE_RESPONSE)))
        await port.settle()
    assert (await other.call(UNARY, LARGE_RESPONSE)).messages == [bytes(LARGE_BYTES)]
    await client.change_settings({h2.INITIAL_WINDOW_SIZE: 1 << 30})
    for stream in range(1, 400, 2):
        assert (await client.response(stream)).messages == [bytes(LARGE_BYTES)]
        client.responses[stream].body.clear()
        client.frames.clear()
    await port.close()


@pytest.mark.parametrize("start", [b"", h2.PREFACE[:10], h2.PREFACE + (16_000).to_bytes(3) + b"\4" + bytes(5)])
@virtual_time
async def test_a_handshake_that_never_ends_is_cheap_and_times_out(clock: VirtualClock, start: bytes) -> None:
    port, count = MemoryPort(clock), 50
    other = await port.client()
    with memory_below(count * 30_000):
        sockets = [port.connect() for _ in range(count)]
        for second in range(HANDSHAKE_TIMEOUT_MS // 1000):
            assert not any(each.is_closing() for each in sockets)
            for each in sockets:  # Further bytes must not extend the time.
                each.ends[1].write((h2.PREFACE + bytes(20))[len(start) + second - 1 :][:1] if second else start)
            await check_served(other)
            await clock.sleep(1.001)
    assert all(each.is_closing() for each in sockets)
    await port.close()


@pytest.mark.deep
@virtual_time
async def test_tiny_tls_records_are_spread_over_iterations(clock: VirtualClock, tmp_path: Path) -> None:
    organization, port, pending = Organization(tmp_path), MemoryPort(clock), []
    context = organization.node("n1").for_grpc().get()
    for _ in range(8):
        (reader, writer), tls = port.connect(context).ends, TlsSession(context_of(organization), "127.0.0.1")
        writer.write(tls.encrypt(b""))
        tls.decrypt(await reader.read(READ_BYTES))
        writer.write(tls.encrypt(h2.PREFACE + h2.settings({})))
        pending.append((writer, b"".join(tls.encrypt(bytes([each])) for each in frame(0x77, payload=bytes(5000)))))
    other = await port.client()
    with bounded_iterations():
        for writer, records in pending:
            writer.write(records)
        await check_served(other)
        await port.settle()
    await port.close()


@pytest.mark.deep
@pytest.mark.parametrize("abuse", [*FLOODS, *FATAL])
@on_new_loop
async def test_another_client_is_served_during_and_after_abuse(abuse: str) -> None:
    async with serving(Service(BootClock()).handlers()) as address, h2.connect(address) as other:
        async with h2.connect(address) as client:
            client.send((FLOODS | FATAL)[abuse](client))
            assert (await other.call(UNARY, b"during")).messages == [b"during"]
            await until_processed(client)
        assert (await other.call(UNARY, b"later")).messages == [b"later"]


@on_new_loop
async def test_a_client_that_never_reads_does_not_block_another_one() -> None:
    async with serving(Service(BootClock()).handlers()) as address, h2.connect(address) as other:
        async with h2.connect(address, {h2.INITIAL_WINDOW_SIZE: h2.NUMBER_MAX}) as client:
            client.grant(0, 1 << 30)
            for _ in range(40):
                client.send_data(client.start(DOWNLOAD), message(LARGE_RESPONSE), END_STREAM)
            await client.until(lambda: client.responses)
            assert (await other.call(UNARY, LARGE_RESPONSE)).messages == [bytes(LARGE_BYTES)]
        assert (await other.call(UNARY, b"later")).messages == [b"later"]


async def until_processed(client: Http2Client) -> None:
    """Wait until the server has acknowledged a last ping, or has closed the connection."""
    client.send(frame(h2.PING, 0, 0, b"the last"))
    tail = b""
    with suppress(OSError):
        while b"the last" not in tail and (data := await client.reader.read(READ_BYTES)):
            tail = tail[-8:] + data
