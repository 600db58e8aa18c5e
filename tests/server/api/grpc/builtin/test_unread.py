"""The built-in engine follows the rule for unread responses. The names begin with its invariants in `api/DESIGN.md`."""

import logging
from typing import Any

import pytest

from ostraka.errors import Status
from ostraka_server.api.grpc.builtin import connection
from ostraka_server.api.grpc.handlers import Handler
from ostraka_server.api.grpc.policy import DEAD_AFTER_IDLE_MS, DEAD_UNANSWERED_MS
from ostraka_server.base.config import Limits
from ostraka_server.replica.calls.unsent import STALLED_S, WRITE_TIMEOUT_MS, Delay, Ending
from tests.rigs import http2_client as h2
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.http2_client import Http2Client, message
from tests.rigs.memory_port import CHAT, DOWNLOAD, UNARY, MemoryPort
from tests.server.api.grpc.builtin.stalled_clients import request, with_closed_streams, with_open_windows

KIB = 1 << 10
TIMEOUT_S = WRITE_TIMEOUT_MS / 1000
DEAD_S = (DEAD_AFTER_IDLE_MS + DEAD_UNANSWERED_MS) / 1000
READ, WRITE, LARGE_BYTES = b"k\xff", b"w\xff", 255 * KIB
RENEW = "/t.Lease/Renew"


async def stay_connected(port: MemoryPort, client: Http2Client, seconds: float) -> None:
    """Read the socket and answer pings for some time."""
    end = port.clock.now() + seconds
    while port.clock.now() < end:
        await port.clock.sleep(min(4.0, end - port.clock.now() + 1e-6))
        await client.round_trip()


def add_renewals(port: MemoryPort) -> list[bytes]:
    renewed = list[bytes]()

    async def renew(body: bytes, context: Any) -> bytes:
        renewed.append(body)
        return body

    port._interceptor.register({"/t.Lease/Renew": Handler(renew)})
    return renewed


@pytest.mark.parametrize("blocked", ["socket", "window"])
@virtual_time
async def test_u1_an_unread_connection_delays_its_requests_except_renewals(clock: VirtualClock, blocked: str) -> None:
    port = MemoryPort(clock)
    renewed = add_renewals(port)
    client = await (with_open_windows(port) if blocked == "socket" else port.client({h2.INITIAL_WINDOW_SIZE: 1 << 30}))
    large = request(client, READ)
    await port.settle()

    patient = request(client, b"patient")
    impatient = request(client, b"impatient", headers=[("grpc-timeout", "1S")])
    request(client, b"lease", RENEW)
    await clock.sleep(2)
    assert (port.service.requests, renewed) == (1, [b"lease"])
    assert +port.unsent.delayed == {Delay.CONNECTION: 2}
    assert (await (await port.client()).call(UNARY, b"other")).messages == [b"other"]

    assert (await client.response(patient)).messages == [b"patient"]
    assert (await client.response(impatient)).status == Status.DEADLINE_EXCEEDED
    assert (await client.response(large)).status == 0
    assert port.service.requests == 3, "the expired request was not executed"
    assert (port.stats[UNARY].started, port.stats[UNARY].handled) == (4, {0: 3, Status.DEADLINE_EXCEEDED: 1})
    await port.close()


@virtual_time
async def test_u1_delayed_requests_do_not_make_the_node_refuse_those_of_others(
    clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "INCOMPLETE_REQUESTS_MAX", 20)
    port = MemoryPort(clock)
    renewed = add_renewals(port)
    stalled, other = await with_open_windows(port), await port.client()
    for body, path in [(READ, UNARY)] * 30 + [(b"lease", RENEW)]:
        request(stalled, body, path)
        await port.settle()
    assert (port.server.incomplete_requests, renewed) == (20, [b"lease"])

    for _ in range(2 * connection.ASSURED_STREAMS):
        other.start(CHAT)
    await port.settle()
    assert (await other.call(UNARY, b"hello")).messages == [b"hello"]
    await port.close()


@pytest.mark.parametrize("body", [READ, WRITE])
@virtual_time
async def test_u2_unread_streams_delay_no_other_on_their_connection(clock: VirtualClock, body: bytes) -> None:
    port = MemoryPort(clock, Limits(unsent_bytes_max=LARGE_BYTES))
    client = await with_closed_streams(port)
    for _ in range(10):
        request(client, READ, DOWNLOAD)
    await port.settle()
    assert port.unsent.is_exhausted

    client.grant(stream := request(client, body), 1 << 20)
    assert (await client.response(stream)).messages == [bytes(LARGE_BYTES)]
    assert clock.now() < 0.01 and not +port.unsent.delayed
    await port.close()


@virtual_time
async def test_u2_streams_that_wait_for_their_turn_share_the_progress_of_the_connection(clock: VirtualClock) -> None:
    port = MemoryPort(clock, Limits(unsent_bytes_max=LARGE_BYTES))
    client = await port.client({h2.INITIAL_WINDOW_SIZE: 1 << 30})
    streams = [request(client, b"w\x30") for _ in range(40)]
    while not all(client.responses[each].has_ended for each in streams):
        if (await client.receive()).kind == h2.DATA:
            await clock.sleep(STALLED_S / 10)
    assert [client.responses[each].status for each in streams] == [0] * 40
    await port.close()


@pytest.mark.parametrize(("path", "body"), [(UNARY, b"small"), (UNARY, WRITE), (DOWNLOAD, READ), (CHAT, READ)])
@virtual_time
async def test_u3_a_stream_without_progress_is_ended_and_an_idle_one_is_not(
    clock: VirtualClock, path: str, body: bytes
) -> None:
    port = MemoryPort(clock)
    client = await with_closed_streams(port)
    idle, unread = client.start(CHAT), request(client, body, path)
    client.grant(unread, 3)
    await stay_connected(port, client, TIMEOUT_S - 1)
    assert not client.responses[unread].has_ended

    await stay_connected(port, client, 2)
    response = client.responses[unread]
    assert (response.status, response.reset) == (Status.UNAVAILABLE, None) and "WRITE_TIMEOUT_MS" in response.details
    assert port.stats[path].handled == {Status.UNAVAILABLE: 1} and +port.unsent.ended == {Ending.TIMEOUT: 1}

    await stay_connected(port, client, 2 * TIMEOUT_S)
    assert not client.responses[idle].has_ended and port.unsent._timer is None
    await port.close()


@pytest.mark.parametrize(("step_bytes", "status"), [(16 * KIB, 0), (1, Status.UNAVAILABLE)])
@virtual_time
async def test_u3_single_bytes_are_not_progress(clock: VirtualClock, step_bytes: int, status: int) -> None:
    port = MemoryPort(clock)
    client = await with_closed_streams(port)
    stream = request(client, b"k\x40")
    while not client.responses[stream].has_ended:
        client.grant(stream, step_bytes)
        await stay_connected(port, client, TIMEOUT_S / 2)
    assert client.responses[stream].status == status
    await port.close()


@virtual_time
async def test_u3_a_connection_that_sends_but_never_reads_is_closed(clock: VirtualClock) -> None:
    port = MemoryPort(clock)
    client, socket = await with_open_windows(port), port.sockets[-1]
    request(client, b"k\x80")  # The whole response fits into the socket's buffer.
    while not socket.is_closing():
        client.send(h2.settings({}))
        await clock.sleep(3)
    assert TIMEOUT_S <= clock.now() <= TIMEOUT_S + 4 and +port.unsent.ended == {Ending.TIMEOUT: 1}
    await port.close()


@virtual_time
async def test_u4_the_largest_stalled_holders_pay(clock: VirtualClock, caplog: pytest.LogCaptureFixture) -> None:
    port = MemoryPort(clock, Limits(unsent_bytes_max=400 * KIB))
    client = await with_closed_streams(port)
    steady = request(client, WRITE)
    streams = {size: request(client, bytes([ord("w"), size])) for size in (40, 200, 50, 150)}
    with caplog.at_level(logging.WARNING):
        for _ in range(4):
            client.grant(steady, 20 * KIB)
            await stay_connected(port, client, STALLED_S / 2)

    statuses = {size: client.responses[each].status for size, each in streams.items()}
    assert statuses == {40: None, 50: None, 150: Status.UNAVAILABLE, 200: Status.UNAVAILABLE}
    assert not client.responses[steady].has_ended and +port.unsent.ended == {Ending.MEMORY: 2}
    (record,) = caplog.records
    assert record.fields == {
        "peer": "ipv4:127.0.0.1:1",
        "method": UNARY,
        "cause": "memory",
        "unsent_bytes": 200 * KIB,
        "total": 1,
    }
    await port.close()


@pytest.mark.deep
@pytest.mark.parametrize(("body", "executions"), [(READ, 76), (WRITE, 40)])
@virtual_time
async def test_u5_a_burst_arrives_whole_and_only_reads_are_repeated(
    clock: VirtualClock, body: bytes, executions: int
) -> None:
    port = MemoryPort(clock, Limits(unsent_bytes_max=4 * LARGE_BYTES))
    client = await port.client()
    streams = [request(client, body) for _ in range(40)]
    for stream in streams:
        assert (await client.response(stream)).messages == [bytes(LARGE_BYTES)]
    assert port.service.requests == executions and port.stats[UNARY].handled == {0: 40}
    assert port.unsent.delayed[Delay.MEMORY] == executions - 40
    await port.close()


@virtual_time
async def test_u5_reads_that_wait_for_memory_leave_capacity_for_other_clients(clock: VirtualClock) -> None:
    port = MemoryPort(clock, Limits(unsent_bytes_max=LARGE_BYTES, rpcs_max=5))
    stalled, other = await with_closed_streams(port), await port.client()
    for _ in range(20):
        request(stalled, READ)
    await port.settle()

    for stream in [request(other, READ) for _ in range(3)]:
        assert (await other.response(stream)).messages == [bytes(LARGE_BYTES)]
    assert clock.now() < 0.01
    await port.close()


@pytest.mark.parametrize("status", [0, Status.CANCELLED, Status.DEADLINE_EXCEEDED])
@virtual_time
async def test_u7_an_rpc_is_counted_when_its_response_has_left(clock: VirtualClock, status: int) -> None:
    port = MemoryPort(clock)
    client = await with_closed_streams(port)
    stream = request(client, WRITE, headers=[("grpc-timeout", "3S")])
    await port.settle()
    assert (port.service.requests, port.stats[UNARY].handled) == (1, {})

    if status == Status.CANCELLED:
        client.send(h2.reset(stream))
    elif status == 0:
        client.grant(stream, 1 << 20)
    await stay_connected(port, client, 5)
    assert port.stats[UNARY].handled == {status: 1}
    await port.close()


@virtual_time
async def test_e5_a_steady_reader_stays_connected_although_the_ping_waits_behind_its_data(clock: VirtualClock) -> None:
    port = MemoryPort(clock)
    client = await with_open_windows(port)
    client.answers_pings = False
    streams = [request(client, READ, DOWNLOAD) for _ in range(3)]
    while not all(client.responses[each].has_ended for each in streams):
        await client.receive()
        await clock.sleep(1)
    assert clock.now() > 5 * DEAD_S and [client.responses[each].status for each in streams] == [0] * 3

    await client.until_closed()
    assert +port.unsent.ended == {Ending.PING: 1}
    await port.close()


@pytest.mark.parametrize("size", [17_000, 40_000, 900_000])
@virtual_time
async def test_e9_large_headers_fail_only_their_request(clock: VirtualClock, size: int) -> None:
    port = MemoryPort(clock)
    client = await port.client()
    chat, small = client.start(CHAT), [("small", "1")]
    for headers in [("large", "x" * size)], [(f"h{number}", "x" * 1000) for number in range(size // 1000)]:
        assert (await client.call(UNARY, b"hello", [*small, *headers])).status == Status.RESOURCE_EXHAUSTED
        assert (await client.call(UNARY, b"hello", small)).messages == [b"hello"]
    assert port.service.metadata[(("small", "1"),)] == 2

    await client.send_body(chat, message(b"open"))
    assert (await client.response(chat)).messages == [b"open"]
    await port.close()
