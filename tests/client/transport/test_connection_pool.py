"""The retirement of connections, and the pool that replaces retired and ended connections."""

import asyncio

from ostraka._transport.connection import ConnectionPool
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.kv_pb2 import PutResponse
from tests.client.transport.connections import calling, connect, put
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.transport.cluster import FakeCluster
from tests.rigs.transport.replies import silent


@virtual_time
async def test_a_retiring_connection_ends_once_its_calls_have_replies(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    node.behaviour = silent
    first, second = calling(connection, 2)
    await turns()
    stream = node.streams[0]
    stream.ask_to_retire()
    await turns()
    assert not connection.takes_calls and not connection.ended
    for call, task in zip(node.calls, (first, second), strict=True):
        assert not stream.closed
        stream.deliver(Reply(id=call.id, put=PutResponse()))
        assert (await task).HasField("put")
    await turns()
    assert connection.ended and stream.closed
    assert (await connection.call(put(b"late"), 5.0)).error.detail.surely_not_done


@virtual_time
async def test_a_retiring_connection_still_sends_its_queued_calls(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    await connection.call(put(b"first"), 5.0)
    stream = node.streams[0]
    stream.pause, node.behaviour = asyncio.Event(), silent
    (sent,) = calling(connection, 1)
    await turns()
    (queued,) = calling(connection, 1)
    stream.ask_to_retire()
    await turns()
    stream.deliver(Reply(id=node.calls[-1].id, put=PutResponse()))
    assert (await sent).HasField("put")
    node.behaviour = None
    stream.pause.set()
    assert (await queued).HasField("put")
    await turns()
    assert connection.ended


@virtual_time
async def test_an_idle_connection_retires_immediately(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    await connection.call(put(b"k"), 5.0)
    node.streams[0].ask_to_retire()
    await turns()
    assert connection.ended and node.streams[0].closed


@virtual_time
async def test_a_retiring_connection_ends_with_the_withdrawal_of_its_last_call(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    node.behaviour = silent
    (late,) = calling(connection, 1, timeout=2.0)
    await turns()
    node.streams[0].ask_to_retire()
    assert (await late).error.detail.reason == pb.DEADLINE
    await turns()
    assert connection.ended and node.streams[0].closed


@virtual_time
async def test_each_node_has_one_connection(clock: VirtualClock) -> None:
    pool = ConnectionPool(FakeCluster(2), clock)
    assert pool.to("a1:1") is pool.to("a1:1")
    assert pool.to("a2:1") is not pool.to("a1:1")
    await pool.close()


@virtual_time
async def test_a_connection_that_ended_is_replaced(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    pool = ConnectionPool(cluster, clock)
    first = pool.to("a1:1")
    await turns()
    cluster.nodes[0].streams[0].break_off()
    await turns()
    assert pool.to("a1:1") is not first
    await pool.close()


@virtual_time
async def test_a_retiring_connection_keeps_its_calls_and_gets_no_new_ones(clock: VirtualClock) -> None:
    cluster = FakeCluster(1)
    node = cluster.nodes[0]
    node.behaviour = silent
    pool = ConnectionPool(cluster, clock)
    first = pool.to("a1:1")
    (waiting,) = calling(first, 1)
    await turns()
    node.streams[0].ask_to_retire()
    await turns()
    second = pool.to("a1:1")
    assert second is not first and not first.ended
    node.behaviour = None
    assert (await second.call(b"", 5.0)).WhichOneof("result")
    await pool.close()
    assert first.ended and second.ended
    assert (await asyncio.gather(waiting))[0].HasField("error")
