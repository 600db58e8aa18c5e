"""etcd's services and its JSON gateway follow the rule for unread responses, in every pool that they use."""

import json

import pytest

from ostraka.errors import Status
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.api.etcd.front_end import is_read
from ostraka_server.api.etcd.grpc_port import etcd_handlers
from ostraka_server.api.etcd.large import memory
from ostraka_server.base.config import Limits
from ostraka_server.replica.calls.call import NODE
from ostraka_server.replica.calls.unsent import STALLED_S, Delay, Ending
from ostraka_server.wire import etcd_pb2 as etcd
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.rigs.memory_port import MemoryPort
from tests.server.api.etcd.http.client import b64
from tests.server.api.etcd.http.client import request as http_request
from tests.server.api.etcd.http.json_node import JsonNode
from tests.server.api.etcd.http.shared_ports import begin, post, shared_port
from tests.server.api.etcd.large_responses import is_unused
from tests.server.api.etcd.response_parts import EVERYTHING, MIB, RANGE, VALUES, filled, values_in
from tests.server.api.grpc.builtin.stalled_clients import request, with_closed_streams, with_open_windows

WATCH = "/etcdserverpb.Watch/Watch"
KEY = {"key": b64(b"k")}


def port_of(node: JsonNode, clock: VirtualClock, limits: Limits | None = None) -> MemoryPort:
    port = MemoryPort(clock, limits)
    port._interceptor.register(etcd_handlers(node.api))
    port.unsent.pools += node.api.keyspace.memory.ordinary, node.api.keyspace.memory.huge
    return port


@pytest.mark.deep
@pytest.mark.parametrize("ordinary_bytes", [5 * MIB, MIB], ids=["ordinary", "huge"])
@virtual_time
async def test_stalled_holders_of_large_responses_pay_and_connections_take_turns(
    clock: VirtualClock, monkeypatch: pytest.MonkeyPatch, ordinary_bytes: int
) -> None:
    monkeypatch.setattr(memory, "ORDINARY_BYTES", ordinary_bytes)
    monkeypatch.setattr(memory, "HUGE_POOL_BYTES_MIN", 20 * MIB)
    node = filled(clock)
    port = port_of(node, clock, Limits(rpcs_max=30))
    stalled, healthy = await with_closed_streams(port), await with_open_windows(port)
    for _ in range(50):
        request(stalled, EVERYTHING, RANGE)
        await port.settle()
    assert port.unsent.delayed[Delay.LARGE_RESPONSES] >= 40

    response = await healthy.call(RANGE, EVERYTHING)
    assert list(map(values_in, response.messages)) == [VALUES]
    assert STALLED_S <= clock.now() < STALLED_S + 1
    await stalled.round_trip()
    ended = [each for each in stalled.responses.values() if each.has_ended]
    assert {each.status for each in ended} == {Status.UNAVAILABLE}
    assert +port.unsent.ended == {Ending.LARGE_RESPONSES: len(ended)}
    await port.close()
    assert is_unused(node.api.keyspace)


@virtual_time
async def test_the_queue_of_a_watch_counts_toward_its_backlog(clock: VirtualClock) -> None:
    node = JsonNode(clock)
    port = port_of(node, clock, Limits(unsent_bytes_max=250_000))
    client = await with_closed_streams(port)
    stream = request(client, etcd.WatchRequest(create_request={"key": b"k"}).SerializeToString(), WATCH)
    await port.settle()
    for _ in range(10):
        node.send(NODE, Command(put={"key": b"k", "value": bytes(100_000)}))
        await clock.sleep(0.1)
    assert 300_000 < port.unsent.size < 310_000, "the queue stops growing when the memory is exhausted"

    assert (await client.response(stream)).status == Status.UNAVAILABLE
    assert port.unsent.size == 0 and port.stats[WATCH].handled == {Status.UNAVAILABLE: 1}
    await port.close()


@virtual_time
async def test_a_stalled_json_client_pays_for_exhausted_memory(clock: VirtualClock) -> None:
    node = JsonNode(clock, Limits(unsent_bytes_max=400_000))
    await node.connect().post("/v3/kv/put", KEY | {"value": b64(bytes(500_000))})
    stalled = node.connect()
    stalled.stop_reading()
    stalled.send(http_request("/v3/kv/range", KEY))
    await clock.sleep(0.1)
    assert (await node.connect().post("/v3/kv/range", KEY)).status == 200

    await stalled.closed.wait()
    await clock.sleep(0.01)
    assert clock.now() < STALLED_S + 1 and node.server.unsent.size == 0
    assert node.stats[RANGE].handled == {0: 1, Status.UNAVAILABLE: 1}


@virtual_time
async def test_a_burst_of_json_reads_waits_for_memory(clock: VirtualClock) -> None:
    _, port = shared_port(clock, Limits(unsent_bytes_max=150_000))
    await post(await port.client(), "/v3/kv/put", KEY | {"value": b64(bytes(100_000))})
    client = await port.client()
    streams = [begin(client, "/v3/kv/range") for _ in range(10)]
    for stream in streams:
        await client.send_body(stream, json.dumps(KEY).encode())
    for stream in streams:
        assert json.loads((await client.response(stream)).body)["count"] == "1"
    assert port.unsent.delayed[Delay.MEMORY] >= 8
    await port.close()


@virtual_time
async def test_an_unread_connection_delays_its_json_requests_except_renewals(clock: VirtualClock) -> None:
    node, port = shared_port(clock)
    client = await with_open_windows(port)
    request(client, b"k\xff")
    await port.settle()
    await client.send_body(put := begin(client, "/v3/kv/put"), json.dumps(KEY).encode())
    await client.send_body(begin(client, "/v3/lease/keepalive"), b'{"ID": 7}')
    await clock.sleep(1)
    assert list(node.stats) == ["/etcdserverpb.Lease/LeaseKeepAlive"]
    assert (await client.response(put)).blocks[0][":status"] == "200"
    await port.close()


@pytest.mark.parametrize("write", ["request_put", "request_delete_range"])
@pytest.mark.parametrize("branch", ["success", "failure"])
def test_a_transaction_with_a_write_at_any_depth_is_not_repeated(write: str, branch: str) -> None:
    def nested(kind: str) -> etcd.TxnRequest:
        inner = {branch: [{"request_range": {"key": b"k"}}, {kind: {"key": b"k"}}]}
        return etcd.TxnRequest(**{branch: [{"request_txn": inner}]})

    assert is_read("/etcdserverpb.KV/Txn", nested("request_range"))
    assert not is_read("/etcdserverpb.KV/Txn", nested(write))
