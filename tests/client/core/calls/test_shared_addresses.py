"""A client behind one address leaves a node that is of no use, although its proxy keeps the stream open."""

import asyncio

import pytest

from ostraka import errors
from ostraka._core.calls.reconnection import PAUSE_MAX_S
from ostraka._transport import statuses
from ostraka.errors import Status, to_wire
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.exchange_pb2 import Command
from tests.client.core.calls.balanced_nodes import BALANCER, FAULTS, Balanced
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import FakeCluster, client_of
from tests.rigs.transport.replies import failing, silent

CALLS = {
    "put": lambda client: client.put("k", "v", timeout=600),
    "get": lambda client: client.get("k", timeout=600),
    "members": lambda client: client.members(timeout=600),
}


@pytest.mark.scaled
@pytest.mark.parametrize("per_connection", [False, True])
@pytest.mark.parametrize("kind", CALLS)
@pytest.mark.parametrize("fault", FAULTS)
def test_a_call_leaves_a_useless_node(fault, kind, per_connection):
    @virtual_time
    async def check(clock):
        cluster = Balanced(clock, per_connection=per_connection)
        async with await cluster.client() as client:
            cluster.spoil("n1", FAULTS[fault])
            began, call = clock.now(), asyncio.ensure_future(CALLS[kind](client))
            await clock.sleep(0.1)
            cluster.preferred = "n2"
            await call
            assert clock.now() - began < 4.5

    check()


@virtual_time
async def test_calls_that_time_out_before_they_are_overdue_also_replace_the_stream(clock):
    cluster = Balanced(clock)
    async with await cluster.client() as client:
        cluster.spoil("n1", silent)
        cluster.preferred = "n2"
        for _ in range(10):
            await asyncio.gather(client.get("k", timeout=0.2), return_exceptions=True)
        await client.get("k", timeout=0.2)


@virtual_time
async def test_a_node_that_has_too_many_streams_is_left_but_a_busy_one_is_not(clock):
    cluster = Balanced(clock, per_connection=True)
    async with await cluster.client() as client:
        node, cluster.preferred = cluster.named("n1"), "n2"
        node.behaviour = failing(Status.RESOURCE_EXHAUSTED, pb.OVERLOADED, retry_after_ms=50)
        with pytest.raises(errors.Overloaded):
            await client.get("k", timeout=3)
        assert not any(command.get.key == b"\0" for command in cluster.commands[-10:])
        rejection = to_wire(Status.RESOURCE_EXHAUSTED, "too many streams", reason=pb.OVERLOADED, retry_after_ms=50)
        node.receive = lambda stream, frame: stream.break_off(rejection)
        await client.get("k", timeout=3)


@virtual_time
async def test_the_long_poll_of_a_watch_leaves_a_frozen_node(clock):
    cluster = Balanced(clock)
    async with await cluster.client() as client:
        cluster.spoil("n1", silent)
        cluster.preferred, began = "n2", clock.now()
        command = Command(changes={"key": b"k"}).SerializeToString()
        assert await client._core.caller.long_poll(BALANCER, command, b"k", 40.0, 1) is None
        assert clock.now() - began < 4.5


@virtual_time
async def test_a_write_that_the_frozen_node_had_applied_is_applied_once(clock):
    cluster = Balanced(clock)
    async with await cluster.client() as client:

        def apply_and_freeze(call):
            cluster.named("n1").serve(call)
            cluster.spoil("n1", silent)
            cluster.preferred = "n2"

        cluster.named("n1").behaviour = apply_and_freeze
        await client.put("k", "v", timeout=600)
    assert len(cluster.puts_of(b"k")) == 2
    assert cluster.data[b"k"].version == 1


@pytest.mark.deep
@virtual_time
async def test_in_an_outage_reconnections_back_off_and_end_with_the_calls(clock):
    cluster = Balanced(clock)
    async with await cluster.client() as client:
        cluster.leader = None
        with pytest.raises(errors.NoLeader):
            await client.put("k", "v", timeout=60)
        await clock.sleep(3 * PAUSE_MAX_S)
        count = len(cluster.reconnects)
        assert 60 / PAUSE_MAX_S / 2 < count < 2 * 60 / PAUSE_MAX_S
        await clock.sleep(60.0)
        assert len(cluster.reconnects) == count


@virtual_time
async def test_a_write_is_not_resent_while_no_other_node_is_better(clock):
    cluster = Balanced(clock)
    async with await cluster.client() as client:
        cluster.named("n1").behaviour = silent
        with pytest.raises(errors.OutcomeUnknown):
            await client.put("k", "v", timeout=20)
        assert cluster.reconnects
        assert len(cluster.puts_of(b"k")) == 1


@virtual_time
async def test_a_slow_call_at_a_healthy_node_keeps_its_stream(clock):
    cluster = Balanced(clock)
    async with await cluster.client() as client:
        node = cluster.named("n1")
        node.behaviour = lambda call: node.serve(call) if call.command.HasField("get") else None
        with pytest.raises(errors.OutcomeUnknown):
            await client.put("k", "v", timeout=20)
        assert not cluster.reconnects


@pytest.mark.parametrize("direction", ["upload", "download"])
def test_a_large_message_has_time_to_cross_a_slow_link(direction):
    @virtual_time
    async def check(clock):
        cluster = Balanced(clock)
        async with await cluster.client() as client:
            cluster.named("n1").behaviour, cluster.preferred = silent, "n2"
            call = asyncio.create_task(client.put("k", bytes(600_000 if direction == "upload" else 1), timeout=600))
            for _ in range(12):
                cluster.arrived += direction == "download"
                await clock.sleep(0.5)
            assert not cluster.reconnects
            await call

    check()


@virtual_time
async def test_a_balancer_that_every_node_advertises_is_recognized(clock):
    cluster = Balanced(clock)
    for node in cluster.nodes:
        node.address = BALANCER
    async with await cluster.client() as client:
        cluster.spoil("n1", silent)
        cluster.preferred = "n2"
        await client.put("k", "v", timeout=4)


@virtual_time
async def test_a_stream_that_the_proxy_of_one_node_has_lost_is_replaced_after_a_timeout(clock):
    cluster = FakeCluster(1)
    async with client_of(cluster, clock) as client:
        await client.put("k", "v")
        await clock.sleep(1.0)
        cluster.nodes[0].streams[0].deliver_raw = lambda frame: None
        with pytest.raises(errors.OutcomeUnknown):
            await client.put("k", "v", timeout=1)
        await client.put("k", "v", timeout=3)


@virtual_time
async def test_a_broken_stream_does_not_send_calls_back_to_the_unreachable_members(clock):
    cluster = Balanced(clock)
    async with await cluster.client() as client:
        connect = cluster.open
        cluster.open = lambda address: connect(address) if address == BALANCER else asyncio.Future()
        for _ in range(4):
            cluster.named("n1").streams[-1].break_off()
            await client.put("k", "v", timeout=0.5)


@pytest.mark.deep
@pytest.mark.parametrize(("status", "kind"), [("401", errors.Unauthenticated), ("403", errors.PermissionDenied)])
def test_a_denial_by_the_proxy_is_raised_only_by_a_client_that_has_never_passed_it(status, kind):
    @virtual_time
    async def check(clock):
        cluster = Balanced(clock)
        async with await cluster.client() as client, client_of(cluster, clock, BALANCER) as newcomer:
            cluster.response = statuses.of_http(status)
            cluster.named("n1").streams[-1].break_off()
            for call in (lambda each: each.get("k"), lambda each: each.put("k", "v"), lambda each: each.members()):
                with pytest.raises(errors.ConnectionLost, match=status):
                    await call(client)
                with pytest.raises(kind, match=status):
                    await call(newcomer)

    check()
