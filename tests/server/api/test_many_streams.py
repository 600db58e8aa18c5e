"""The cost of a stream neither outlasts it nor falls into one iteration of the event loop with all the others."""

import asyncio
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest

from ostraka._util.clock import next_turn
from ostraka.v1.watch_pb2 import WatchRequest
from ostraka_server.api.v1.watch_service import WatchService
from ostraka_server.base.config import Limits
from ostraka_server.base.flow.budget import IterationBudget
from ostraka_server.services.status.problems import ProblemMonitor
from tests.garbage import forbidding_cycles
from tests.rigs.clocks import VirtualClock, virtual_time
from tests.server.api.etcd.http.client import b64, chunk, request
from tests.server.api.etcd.http.json_node import JsonNode

KEY = {"key": b64(b"a/1")}
NAME = {"name": b64(b"a")}
KEEP_ALIVE = b"POST /v3/lease/keepalive HTTP/1.1\r\nHost: n1\r\nTransfer-Encoding: chunked\r\n\r\n" + chunk(b'{"ID":1}')


async def follow(node, clock, on_response=lambda: None):
    """Run one native Watch RPC."""

    async def abort(*_):
        raise asyncio.CancelledError

    context = SimpleNamespace(add_done_callback=lambda _: None, abort=abort)
    async for _ in WatchService(node.gateway, Limits(), clock).Watch(WatchRequest(key=b"a/1"), context):
        on_response()


@pytest.mark.deep
@pytest.mark.parametrize("node_stops", [False, True])
@virtual_time
async def test_streams_that_end_leave_no_reference_cycles(clock: VirtualClock, node_stops: bool) -> None:
    node = JsonNode(clock)
    assert (await node.connect().post("/v3/lock/lock", NAME)).status == 200
    watch, lock = request("/v3/watch", {"create_request": KEY}), request("/v3/lock/lock", NAME)
    with forbidding_cycles("ostraka_server"):
        clients, native = [node.connect() for _ in range(4)], asyncio.create_task(follow(node, clock))
        for client, data in zip(clients, (watch, lock, request("/v3/election/observe", NAME), KEEP_ALIVE), strict=True):
            client.send(data)
        await clock.sleep(1)
        assert node.gateway.watches == 5
        if node_stops:
            await node.gateway.close()
            await clock.sleep(10)
        native.cancel()
        for client in clients:
            client.disconnect()
        await asyncio.gather(native, return_exceptions=True)
        del client, clients, native
        await clock.sleep(1)


@virtual_time
async def test_one_change_reaches_many_watches_over_several_iterations(clock: VirtualClock) -> None:
    node, iteration, responses = JsonNode(clock), 0, Counter[int]()
    node.gateway.feeds.intake = IterationBudget(4)
    watches = [asyncio.create_task(follow(node, clock, lambda: responses.update([iteration]))) for _ in range(40)]
    await clock.sleep(1)
    responses.clear()
    put = asyncio.create_task(node.connect().post("/v3/kv/put", KEY))
    while responses.total() < len(watches):
        await next_turn()
        iteration += 1
    assert max(responses.values()) <= 8
    for each in watches:
        each.cancel()
    await asyncio.gather(put, *watches, return_exceptions=True)


@virtual_time
async def test_each_limit_that_is_reached_is_logged_once(clock, caplog) -> None:
    monitor, rejections = ProblemMonitor("n1", clock), Counter[str]()
    for setting in ("rpcs_max", "connections_max"):
        monitor.watch_limit(setting, "clients", partial(rejections.__getitem__, setting))
    running = asyncio.create_task(monitor.run())
    for setting in ("rpcs_max", "rpcs_max", "connections_max"):
        rejections[setting] += 1
        await clock.sleep(3)
    running.cancel()
    assert ["limits.connections_max" in str(vars(record)) for record in caplog.records] == [False, True]
