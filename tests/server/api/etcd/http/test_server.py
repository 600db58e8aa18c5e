"""HTTP/1.1 on the JSON port, and the limits on what a client can consume, in virtual time."""

import asyncio

import pytest

from ostraka_server.api.etcd.http.requests import BODY_TIMEOUT_MS
from ostraka_server.api.http.server import HEADER_BYTES_MAX, HEADER_TIMEOUT_MS, PIECE_BYTES
from ostraka_server.base.config import Limits
from ostraka_server.replica.calls.unsent import WRITE_TIMEOUT_MS
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.server.api.etcd.http.client import Client, b64, chunk, request
from tests.server.api.etcd.http.json_node import JsonNode

KEY = b'{"key":"YQ=="}'
VERSION = request("/version", method="GET")
WATCH = request("/v3/watch", b'{"create_request":%b}' % KEY)


async def trickle(clock: VirtualClock, client: Client, data: bytes) -> None:
    """Send one byte per second until the server responds."""
    for each in data:
        if client.writes:
            return
        client.send(bytes([each]))
        await clock.sleep(1)


@virtual_time
async def test_pipelined_chunked_and_head_requests_are_served_in_order(clock: VirtualClock) -> None:
    client = JsonNode(clock).connect()
    put = request("/v3/kv/put", None) + b"".join(chunk(bytes([each])) for each in KEY) + chunk(b"")
    client.send(put + request("/health", method="HEAD") + request("/v3/kv/range", KEY))
    assert (await client.response()).status == 200
    assert (await client.head()).status == 200
    assert (await client.response()).json["count"] == "1"


@virtual_time
async def test_a_client_that_expects_100_continue_sends_its_body_only_if_it_is_wanted(clock: VirtualClock) -> None:
    client = JsonNode(clock).connect()
    client.send(request("/v3/kv/put", KEY, {"Expect": "100-continue"}).removesuffix(KEY))
    assert (await client.head()).status == 100
    client.send(KEY)
    assert (await client.response()).status == 200
    client.send(request("/v3/kv/put", b"", {"Expect": "100-continue", "Content-Length": "999999999"}))
    response = await client.response()
    assert (response.json["error"], response.headers["connection"]) == ("etcdserver: request is too large", "close")


@virtual_time
async def test_an_offer_of_http_2_is_ignored(clock: VirtualClock) -> None:
    client = JsonNode(clock).connect()
    for _ in range(2):
        assert (await client.post("/v3/kv/put", KEY, {"Connection": "Upgrade", "Upgrade": "h2c"})).status == 200


@virtual_time
async def test_the_rejection_of_a_head_request_has_no_body(clock: VirtualClock) -> None:
    client = JsonNode(clock).connect()
    client.send(request("/health", None, {"Content-Length": "1"}, "HEAD"))
    assert ((await client.head()).status, await client.received.read()) == (400, b"")


@virtual_time
async def test_an_http_1_0_response_ends_with_the_connection(clock: VirtualClock) -> None:
    client = JsonNode(clock).connect()
    client.send(b'POST /v3/lease/keepalive HTTP/1.0\r\nContent-Length: 8\r\n\r\n{"ID":1}')
    assert (await client.head()).status == 200
    assert (await client.received.read()).startswith(b'{"result":') and clock.now() < 1


@pytest.mark.deep
@pytest.mark.parametrize(
    ("data", "status"),
    [
        pytest.param(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 505, id="gRPC"),
        pytest.param(b"\x16\x03\x01\x02\x00", 400, id="TLS"),
        pytest.param(b"GET / HTTP/1.1\r\nAuthorization: secret\0\r\n\r\n", 400, id="bad header"),
        pytest.param(request("/version", b"", {"X": "x" * HEADER_BYTES_MAX}), 431, id="long header"),
        pytest.param(b"GET /" + b"x" * 3 * HEADER_BYTES_MAX, 431, id="endless line"),
        pytest.param(request("/v3/kv/put", None, {"Content-Length": "3"}), 400, id="two lengths"),
        pytest.param(request("/v3/kv/put", None) + chunk(KEY) + b"zz\r\n", 400, id="bad chunk"),
        pytest.param(request("/v3/kv/put", None) + chunk(b" " * 2000 + KEY), 400, id="long body"),
        pytest.param(request("/v3/kv/put", None) + chunk(KEY + b" " * 600) + chunk(b" " * 600), 400, id="long rest"),
    ],
)
@virtual_time
async def test_a_bad_request_gets_an_error_and_closes_its_connection(
    clock: VirtualClock, data: bytes, status: int
) -> None:
    node = JsonNode(clock, Limits(request_bytes_max=1000))
    client = node.connect()
    client.send(data)
    response = await client.response()
    assert (response.status, response.json["code"], response.headers["connection"]) == (status, 3, "close")
    assert "secret" not in response.json["error"]
    await client.closed.wait()
    assert clock.now() < 5
    assert "kvs" not in (await node.connect().post("/v3/kv/range", KEY)).json


@virtual_time
async def test_a_request_that_is_cut_off_is_not_executed(clock: VirtualClock) -> None:
    node = JsonNode(clock)
    client = node.connect()
    client.send(request("/v3/kv/put", KEY + b"\n")[:-1])
    await turns()
    client.disconnect()
    await turns()
    assert "kvs" not in (await node.connect().post("/v3/kv/range", KEY)).json


@pytest.mark.parametrize(
    ("fast", "slow", "limit_ms"),
    [
        pytest.param(b"", VERSION, HEADER_TIMEOUT_MS, id="headers"),
        pytest.param(request("/v3/kv/put", None) + b"ff\r\n", b" " * 255, BODY_TIMEOUT_MS, id="body"),
        pytest.param(request("/v3/watch", None), b"", BODY_TIMEOUT_MS, id="first request of a stream"),
        pytest.param(request("/v3/watch", None) + b"ff\r\n{}", b"{" + b" " * 99, BODY_TIMEOUT_MS, id="later request"),
    ],
)
@virtual_time
async def test_a_slow_request_times_out(clock: VirtualClock, fast: bytes, slow: bytes, limit_ms: int) -> None:
    client = JsonNode(clock).connect()
    client.send(fast)
    await trickle(clock, client, slow)
    assert (await client.response()).status == 408
    assert clock.now() == pytest.approx(limit_ms / 1000, abs=1.5)
    await client.closed.wait()


@virtual_time
async def test_a_silent_connection_is_closed_without_a_response(clock: VirtualClock) -> None:
    assert await JsonNode(clock).connect().received.read() == b""
    assert clock.now() == pytest.approx(HEADER_TIMEOUT_MS / 1000)


@virtual_time
async def test_connections_are_limited_and_an_idle_one_is_closed(clock: VirtualClock) -> None:
    node = JsonNode(clock, Limits(connections_max=1, connection_idle_ms=50_000))
    client = node.connect()
    assert node.connect().closed.is_set()
    await client.get("/version")
    await client.closed.wait()
    assert clock.now() == pytest.approx(50)
    await turns()
    assert (await node.connect().get("/version")).status == 200


@pytest.mark.deep
@pytest.mark.parametrize("data", [request("/v3/kv/range", KEY), VERSION * 1000, WATCH], ids=["range", "many", "watch"])
@virtual_time
async def test_a_client_that_never_reads_is_disconnected(clock: VirtualClock, data: bytes) -> None:
    node = JsonNode(clock)
    put = {"key": "YQ==", "value": b64(bytes(500_000))}
    await node.connect().post("/v3/kv/put", put)
    client = node.connect()
    client.stop_reading()
    client.send(data)
    await clock.sleep(0.1)
    await node.connect().post("/v3/kv/put", put)
    await client.closed.wait()
    assert clock.now() == pytest.approx(WRITE_TIMEOUT_MS / 1000, abs=1)
    assert sum(client.writes) <= 3 * PIECE_BYTES


@virtual_time
async def test_input_is_not_buffered_without_limit(clock: VirtualClock) -> None:
    node = JsonNode(clock)
    sender, watcher = node.connect(), node.connect()
    sender.send(request("/v3/kv/put", KEY + b" " * 3 * PIECE_BYTES))
    assert sender.is_paused
    assert (await sender.response()).status == 200 and not sender.is_paused
    watcher.send(WATCH + bytes(3 * PIECE_BYTES))
    await watcher.head()
    await turns()
    assert not watcher.is_paused, "a paused connection would not notice that the client has left"


@virtual_time
async def test_closing_the_port_finishes_short_requests_and_ends_watches(clock: VirtualClock) -> None:
    node = JsonNode(clock)
    idle, busy, watcher = node.connect(), node.connect(), node.connect()
    await idle.get("/version")
    busy.send(request("/v3/kv/put", KEY)[:-1])
    watcher.send(WATCH)
    await watcher.head()
    closing = asyncio.create_task(node.server.close(1.0))
    await turns()
    assert idle.closed.is_set() and not watcher.closed.is_set()
    busy.send(b"}")
    assert (await busy.response()).status == 200
    await closing
    assert watcher.closed.is_set() and not node.server.connections
