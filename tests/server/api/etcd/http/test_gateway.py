"""The JSON gateway in front of the real services, in virtual time."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from ostraka.errors import Status
from ostraka.v1.access_pb2 import ACCESS_ON
from ostraka_server.api.etcd.http.gateway import PREFIXES
from ostraka_server.api.etcd.keyspace import EtcdRpc
from ostraka_server.base.config import Etcd, Limits
from ostraka_server.replica.calls.call import NODE, current_caller
from ostraka_server.routing.gateway.feeds.feed import LINGER_S
from ostraka_server.services.access.permissions import METHODS, Audience
from ostraka_server.wire import etcd_pb2 as etcd
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.server.api.etcd.http.client import b64, chunk, request
from tests.server.api.etcd.http.json_node import JsonNode
from tests.server.services.access.guarded_node import token_of

KEY = {"key": b64(b"a/1")}
WATCH = {"create_request": KEY}
PUT = "/etcdserverpb.KV/Put"


@pytest.mark.parametrize(
    ("settings", "version", "minor"),
    [(Etcd(), "3.6.6", "3.6.0"), (Etcd(reported_version="3.5.24"), "3.5.24", "3.5.0")],
)
@virtual_time
async def test_the_status_and_the_version_page_report_the_configured_version(
    clock: VirtualClock, settings: Etcd, version: str, minor: str
) -> None:
    client = JsonNode(clock, settings=settings).connect()
    assert (await client.get("/version")).json == {"etcdserver": version, "etcdcluster": minor, "storage": minor}
    status = (await client.post("/v3/maintenance/status", {})).json
    assert (status["version"], status["storageVersion"], status["downgradeInfo"]) == (version, minor, {})


@virtual_time
async def test_one_connection_serves_every_prefix_and_the_pages(clock: VirtualClock) -> None:
    client = JsonNode(clock).connect()
    assert (await client.post("/v3/kv/put", KEY | {"value": "dg=="})).status == 200
    for prefix in PREFIXES:
        assert (await client.post(f"{prefix}kv/range?x=1", KEY)).json["kvs"][0]["value"] == "dg=="
    assert (await client.get("/version")).status == 200
    assert (await client.get("/health")).json == {"health": "true", "reason": ""}
    assert (await client.get("/v2/keys")).status == 404
    wrong = await client.get("/v3/kv/put")
    assert (wrong.status, wrong.headers["allow"]) == (405, "POST")
    unsupported = await client.post("/v3/cluster/member/remove")
    assert unsupported.status == 501 and "ostraka node" in unsupported.json["error"]
    assert not client.closed.is_set()


@virtual_time
async def test_a_node_without_the_prefix_is_unhealthy_and_names_the_remedy(clock: VirtualClock) -> None:
    client = JsonNode(clock, prefix=None).connect()
    health = await client.get("/health")
    assert (health.status, health.json["health"]) == (503, "false")
    assert "ostraka etcd enable" in (await client.post("/v3/kv/range", KEY)).json["error"]


@virtual_time
async def test_a_watch_outlives_its_body_has_one_result_per_chunk_and_ends_with_its_connection(
    clock: VirtualClock,
) -> None:
    node = JsonNode(clock)
    watcher, writer = node.connect(), node.connect()
    await writer.get("/version")
    watcher.send(request("/v3/watch", WATCH))
    assert (await watcher.head()).status == 200
    assert json.loads(await watcher.next_chunk())["result"]["created"]
    for value in b64(b"small"), b64(bytes(300_000)):
        await clock.sleep(100)
        await writer.post("/v3/kv/put", KEY | {"value": value})
        assert json.loads(await watcher.next_chunk())["result"]["events"][0]["kv"]["value"] == value
    watcher.disconnect()
    await turns()
    assert node.stats["/etcdserverpb.Watch/Watch"].handled == {Status.CANCELLED: 1}
    await clock.sleep(2 * LINGER_S)
    assert len(asyncio.all_tasks()) == 2, "only the test and the writer's connection are left"


@virtual_time
async def test_a_keep_alive_stream_responds_to_each_request_and_ends_with_its_body(clock: VirtualClock) -> None:
    client = JsonNode(clock).connect()
    await client.post("/v3/lease/grant", {"ID": 7, "TTL": 1000})
    client.send(request("/v3/lease/keepalive", None) + chunk(b'{"ID":7}'))
    await client.head()
    assert json.loads(await client.next_chunk())["result"]["TTL"] == "1000"
    await clock.sleep(100)
    client.send(chunk(b'{"ID"') + chunk(b':"8"}\n') + chunk(b""))
    assert "TTL" not in json.loads(await client.next_chunk())["result"]
    assert await client.next_chunk() == b""
    assert (await client.post("/v3/lease/keepalive")).chunks == []


@pytest.mark.parametrize(
    ("rest", "headers", "code", "status"), [(b"x", {}, 3, 400), (b"", {"Grpc-Timeout": "2S"}, 4, 504)]
)
@virtual_time
async def test_an_error_in_a_stream_is_its_last_chunk(
    clock: VirtualClock, rest: bytes, headers: dict[str, str], code: int, status: int
) -> None:
    client = JsonNode(clock).connect()
    client.send(request("/v3/watch", None, headers) + chunk(json.dumps(WATCH).encode()))
    await client.head()
    await client.next_chunk()
    client.send(chunk(rest))
    error = json.loads(await client.next_chunk())["error"]
    assert (error["grpc_code"], error["http_code"], await client.next_chunk()) == (code, status, b"")


@virtual_time
async def test_headers_reach_the_service_which_is_notified_when_its_response_is_sent(clock: VirtualClock) -> None:
    node, seen, released = JsonNode(clock), list[EtcdRpc](), list[float]()

    async def run(_: object, rpc: EtcdRpc) -> etcd.RangeResponse:
        assert rpc.when_sent is not None
        seen.append(rpc)
        rpc.when_sent(lambda: released.append(clock.now()))
        return etcd.RangeResponse(kvs=[{"value": bytes(100_000)}] * 5)

    node.replace_method("kv/range", run)
    client = node.connect()
    client.stop_reading()
    client.send(request("/v3/kv/range", KEY, {"Grpc-Timeout": "1500m", "Grpc-Metadata-Hasleader": "true"}))
    await clock.sleep(3)
    client.resume()
    assert len((await client.response()).json["kvs"]) == 5
    assert [(rpc.deadline, rpc.requires_leader, rpc.is_json) for rpc in seen] == [(1.5, True, True)]
    assert released == [3]


@virtual_time
async def test_a_failing_service_breaks_only_its_call(clock: VirtualClock, caplog: pytest.LogCaptureFixture) -> None:
    async def run(*_: object) -> None:
        raise KeyError("internal detail")

    node = JsonNode(clock)
    node.replace_method("kv/put", run)
    client = node.connect()
    response = await client.post("/v3/kv/put", KEY)
    assert (response.status, response.json["code"]) == (500, Status.UNKNOWN)
    assert "internal detail" in caplog.text and "internal detail" not in response.json["error"]
    assert (await client.post("/v3/kv/range", KEY)).status == 200


@virtual_time
async def test_concurrent_calls_are_limited_and_counted(clock: VirtualClock) -> None:
    node = JsonNode(clock, Limits(rpcs_max=1))
    watcher = node.connect()
    watcher.send(request("/v3/watch", WATCH))
    await watcher.head()
    assert (await node.connect().post("/v3/watch", WATCH)).status == 429
    slow = node.connect()
    slow.send(request("/v3/kv/range", KEY)[:-1])
    await turns()
    assert (await node.connect().post("/v3/kv/put", KEY)).status == 429
    slow.disconnect()
    await turns()
    assert (await node.connect().post("/v3/kv/put", KEY)).status == 200
    assert (await node.connect().post("/v3/kv/put", b"{")).status == 400
    assert (node.stats[PUT].started, node.stats[PUT].handled) == (3, {8: 1, 0: 1, 3: 1})


@virtual_time
async def test_watches_leave_connections_for_requests(clock: VirtualClock) -> None:
    node = JsonNode(clock, Limits(connections_max=3))
    for watcher in node.connect(), node.connect():
        watcher.send(request("/v3/watch", WATCH))
        await watcher.head()
    rejected = node.connect()
    assert (await rejected.post("/v3/watch", WATCH)).status == 429
    rejected.disconnect()
    await turns()
    assert (await node.connect().post("/v3/kv/put", KEY)).status == 200
    assert node.server.quota.rejected == 1


@pytest.mark.deep
@pytest.mark.parametrize("is_stream", [False, True])
@virtual_time
async def test_a_20_mib_response_is_written_in_small_steps(clock: VirtualClock, is_stream: bool) -> None:
    node, kvs = JsonNode(clock), [etcd.KeyValue(key=b"k", value=bytes(10 << 10))] * 2048

    async def unary(*_: object) -> etcd.RangeResponse:
        return etcd.RangeResponse(kvs=kvs)

    async def stream(*_: object) -> AsyncIterator[etcd.RangeResponse]:
        yield await unary()

    node.replace_method("watch", stream)
    node.replace_method("kv/range", unary)
    client, steps = node.connect(), []
    call = asyncio.create_task(client.post("/v3/watch" if is_stream else "/v3/kv/range"))
    while not call.done():
        await turns(1)
        steps.append(sum(client.writes))
        client.writes.clear()
    assert max(steps) <= 256 << 10
    document = call.result().json
    assert len(document.get("result", document)["kvs"]) == 2048
    assert (len(call.result().chunks) == 1) is is_stream


# Access control


def _guarded(clock: VirtualClock) -> JsonNode:
    node = JsonNode(clock)
    node.set_mode(ACCESS_ON)
    return node


@virtual_time
async def test_every_method_except_the_public_ones_rejects_a_caller_without_credentials(clock: VirtualClock) -> None:
    node = _guarded(clock)
    for method in node.api.methods:
        for path in method.json_paths if METHODS[method.path] is not Audience.ANYONE else ():
            anonymous = await node.connect().post(f"/v3/{path}", KEY)
            unknown = await node.connect().post(f"/v3/{path}", KEY, {"Authorization": token_of("nobody")})
            assert (anonymous.status, anonymous.json["error"]) == (400, "etcdserver: user name is empty"), path
            assert (unknown.status, unknown.json["error"]) == (401, "etcdserver: invalid auth token"), path
    assert [(await node.connect().get(path)).status for path in ("/version", "/health")] == [200, 200]


@virtual_time
async def test_each_request_of_a_connection_has_only_its_own_credentials(clock: VirtualClock) -> None:
    client, a, b = _guarded(clock).connect(), token_of("a"), token_of("b")
    login = await client.post("/v3/auth/authenticate", {"name": "a", "password": a})
    for headers, status in [
        ({"Authorization": login.json["token"]}, 200),
        ({"Authorization": b}, 403),
        ({"Authorization": f"Bearer {a}"}, 200),
        ({"Grpc-Metadata-Token": a}, 200),
        ({}, 400),
    ]:
        assert (await client.post("/v3/kv/put", KEY, headers)).status == status, headers


@virtual_time
async def test_services_and_their_tasks_run_as_the_client_even_with_access_control_off(clock: VirtualClock) -> None:
    async def caller() -> Any:
        return current_caller()

    async def stream(*_: object) -> AsyncIterator[etcd.Member]:
        for _turn in range(2):
            found = await asyncio.create_task(caller())
            yield etcd.Member(name="the node" if found is NODE else found.name)

    node = JsonNode(clock)
    node.replace_method("watch", stream)
    response = await node.connect().post("/v3/watch", b"", {"Authorization": token_of("a")})
    assert response.chunks == [b'{"result":{"name":"a"}}\n'] * 2


@pytest.mark.parametrize(
    ("host", "extra", "has_token", "status"),
    [
        ("192.0.2.1", {}, True, 401),
        ("::ffff:127.0.0.1", {}, True, 200),
        ("192.0.2.1", {"ssl_object": "TLS"}, True, 200),
        ("192.0.2.1", {"ssl_object": "TLS", "peercert": {"subjectAltName": [("DNS", "a.example")]}}, False, 200),
        ("192.0.2.1", {"ssl_object": "TLS", "peercert": {"subjectAltName": [("DNS", "b.example")]}}, False, 403),
    ],
)
@virtual_time
async def test_tokens_need_a_private_connection_and_certificates_identify_users(
    clock: VirtualClock, host: str, extra: dict[str, object], has_token: bool, status: int
) -> None:
    headers = {"Authorization": token_of("a")} if has_token else {}
    assert (await _guarded(clock).connect(host, **extra).post("/v3/kv/put", KEY, headers)).status == status


@virtual_time
async def test_a_watch_delivers_nothing_after_its_user_is_removed(clock: VirtualClock) -> None:
    node = _guarded(clock)
    watcher = node.connect()
    watcher.send(request("/v3/watch", WATCH, {"Authorization": token_of("a")}))
    await watcher.head()
    await watcher.next_chunk()
    node.remove_user("a")
    assert b"invalid auth token" in await watcher.next_chunk()


@pytest.mark.parametrize("body", [KEY, b"not JSON"])
@virtual_time
async def test_valid_and_invalid_requests_count_toward_the_rate_limit(clock: VirtualClock, body: object) -> None:
    node = _guarded(clock)
    node.set_user("a", operations_per_s=3)
    responses = [await node.connect().post("/v3/kv/put", body, {"Authorization": token_of("a")}) for _ in range(6)]
    assert responses[0].status != 429 and responses[-1].status == 429


@pytest.mark.parametrize(
    "headers", [{"Origin": "https://example.org"}, {"Origin": "null"}, {"Sec-Fetch-Site": "cross-site"}]
)
@virtual_time
async def test_a_web_page_cannot_write(clock: VirtualClock, headers: dict[str, str]) -> None:
    node = JsonNode(clock)
    form = b'{"key": "YS8x", "ignored": "="}\r\n'
    response = await node.connect().post("/v3/kv/put", form, {"Content-Type": "text/plain", **headers})
    assert response.status == 403 and "access-control-allow-origin" not in response.headers
    assert "kvs" not in (await node.connect().post("/v3/kv/range", KEY)).json
    curl = {"Content-Type": "application/x-www-form-urlencoded"}
    assert (await node.connect().post("/v3/kv/put", form, curl)).status == 200
