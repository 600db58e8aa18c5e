"""The Exchange service: framing, out-of-order replies, and the isolation of a misbehaving client's stream."""

from __future__ import annotations

import asyncio
import contextlib
from typing import cast

import grpc
import pytest

from ostraka.clock import BootClock
from ostraka.transport import frames_pb2 as frames
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, ExchangeRequest, ExchangeResponse, Reply
from ostraka_server.api.v1 import exchange_service as module
from ostraka_server.config import Limits
from tests.api.serving import serving
from tests.api.v1.exchange_streams import Stream, exchange_service, leading
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.engines import both_engines
from tests.rigs.node.stepped import ScriptedNode
from tests.shard.calls import get, local_get, put


@virtual_time
async def test_replies_of_one_iteration_share_a_frame(clock: VirtualClock) -> None:
    stream = Stream(leading(clock))
    await stream.send(local_get(b"a"), local_get(b"b"), local_get(b"c"))
    assert [[reply.id for reply in frame] for frame in stream.frames] == [[1, 2, 3]]
    await stream.stop()


@virtual_time
async def test_replies_arrive_out_of_order_with_their_ids(clock: VirtualClock) -> None:
    stream = Stream(leading(clock))
    await stream.send(put(), local_get())
    assert list(stream.replies) == [2]
    stream.rig.data.turn()
    stream.rig.data.accept()
    await turns()
    assert list(stream.replies) == [2, 1]
    assert stream.replies[1].HasField("put")
    await stream.stop()


@virtual_time
async def test_clients_bytes_reach_the_log_unchanged(clock: VirtualClock) -> None:
    stream = Stream(leading(clock))
    unknown_field = b"\xa2\x06\x03new"  # Field 100, as sent by a client of another version.
    command = put().SerializeToString() + unknown_field
    await stream.send_raw(frames.ExchangeRequest(calls=[frames.Call(id=1, command=command)]).SerializeToString())
    stream.rig.data.turn()
    assert command in stream.rig.data.proposed()[-1].payload
    await stream.stop()


def test_public_and_internal_messages_have_the_same_encoding() -> None:
    public = ExchangeRequest(cancel=[7])
    public.calls.add(id=5, timeout_ms=9, command=put(), forwarded=True)
    read = frames.ExchangeRequest.FromString(public.SerializeToString())
    assert read.SerializeToString() == public.SerializeToString()
    assert (read.calls[0].id, read.calls[0].timeout_ms, read.calls[0].forwarded) == (5, 9, True)
    assert Command.FromString(read.calls[0].command) == put()
    response = frames.ExchangeResponse(replies=[Reply(id=5).SerializeToString()])
    assert ExchangeResponse.FromString(response.SerializeToString()).replies[0].id == 5


@virtual_time
async def test_each_invalid_call_of_a_frame_is_rejected_individually(clock: VirtualClock) -> None:
    stream = Stream(leading(clock))
    calls = [
        frames.Call(id=1, command=b"\xff\xff"),
        frames.Call(id=2),
        frames.Call(id=3, command=local_get().SerializeToString()),
    ]
    await stream.send_raw(frames.ExchangeRequest(calls=calls).SerializeToString())
    assert [stream.replies[i].error.detail.reason for i in (1, 2)] == [Reason.INVALID] * 2
    assert stream.replies[3].HasField("get")
    await stream.stop()


@virtual_time
async def test_call_id_in_use_is_rejected(clock: VirtualClock) -> None:
    stream = Stream(leading(clock))
    await stream.send(put(), first_id=4)
    await stream.send(put(), first_id=4)
    assert "call id 4 is in use" in stream.replies[4].error.message
    assert stream.rig.gateway.in_flight == 1
    await stream.stop()


@virtual_time
async def test_forwarded_flag_reaches_the_gateway(clock: VirtualClock) -> None:
    stream = Stream(ScriptedNode(clock))
    await stream.send(put(), forwarded=True)
    assert stream.replies[1].error.detail.reason == Reason.NO_LEADER
    await stream.stop()


@virtual_time
async def test_a_cancelled_call_is_withdrawn(clock: VirtualClock) -> None:
    stream = Stream(leading(clock))
    await stream.send(put(), get())
    await stream.cancel(1, 99)
    assert stream.rig.gateway.in_flight == 1
    stream.rig.data.turn()
    assert len(stream.rig.data.proposed()) == 1, "only the barrier is proposed"
    await stream.stop()


@virtual_time
async def test_each_call_has_its_own_deadline(clock: VirtualClock) -> None:
    stream = Stream(ScriptedNode(clock))
    await stream.send(put(), timeout_ms=100)
    await stream.send(put(), first_id=2, timeout_ms=3000)
    await clock.sleep(0.2)
    assert list(stream.replies) == [1]
    assert stream.replies[1].error.detail.reason == Reason.DEADLINE
    await stream.stop()


@virtual_time
async def test_calls_in_flight_get_replies_after_a_half_close(clock: VirtualClock) -> None:
    stream = Stream(leading(clock))
    await stream.send(put())
    await stream.half_close()
    assert not stream.task.done()
    stream.rig.data.turn()
    stream.rig.data.accept()
    await stream.task
    assert stream.replies[1].HasField("put")


@virtual_time
async def test_an_idle_stream_ends_with_its_half_close(clock: VirtualClock) -> None:
    stream = Stream(leading(clock))
    await stream.half_close()
    await stream.task


@virtual_time
async def test_a_broken_stream_withdraws_its_calls(clock: VirtualClock) -> None:
    rig = leading(clock)
    broken, other = Stream(rig), Stream(rig)
    await broken.send(put(), get())
    await other.send(put())
    assert rig.gateway.in_flight == 3
    await broken.stop()
    assert rig.gateway.in_flight == 1
    await other.stop()


@virtual_time
async def test_large_replies_are_divided_into_frames_within_the_limit(clock: VirtualClock) -> None:
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(module, "FRAME_BYTES_MAX", 100)
        stream = Stream(leading(clock))
        await stream.send(*[local_get()] * 20)
        assert len(stream.frames) > 1
        assert len(stream.replies) == 20
        assert all(sum(reply.ByteSize() for reply in frame) <= 100 for frame in stream.frames)
        await stream.stop()


@virtual_time
async def test_calls_on_a_stream_are_bounded(clock: VirtualClock) -> None:
    rig = leading(clock)
    stream = Stream(rig, exchange_service(rig, Limits(calls_per_stream_max=2)))
    await stream.send(*[put()] * 3)
    error = stream.replies[3].error
    assert (error.detail.reason, error.detail.surely_not_done) == (Reason.OVERLOADED, True)
    assert error.detail.retry_after_ms > 0
    assert "calls_per_stream_max (2)" in error.message
    assert rig.gateway.tally.errors[Reason.OVERLOADED] == 1
    await stream.stop()


@pytest.mark.parametrize("kind", ["calls", "cancel"])
def test_a_frame_of_too_many_calls_ends_its_stream(kind: str) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        stream = Stream(leading(clock))
        await stream.send(put())
        many = range(module.FRAME_CALLS_MAX + 1)
        frame = frames.ExchangeRequest(cancel=many)
        if kind == "calls":
            frame = frames.ExchangeRequest(calls=[frames.Call(id=i) for i in many])
        await stream.send_raw(frame.SerializeToString())
        assert stream.status is not None
        assert stream.status[0] is grpc.StatusCode.INVALID_ARGUMENT
        assert f"more than {module.FRAME_CALLS_MAX} calls" in stream.status[1]
        assert not stream.detail.surely_not_done, "the outcome of the put is unknown"
        assert not stream.frames
        await stream.stop()

    check()


@virtual_time
async def test_streams_are_bounded(clock: VirtualClock) -> None:
    rig = leading(clock)
    service = exchange_service(rig, Limits(streams_max=2))
    first, second, third = (Stream(rig, service) for _ in range(3))
    await turns()
    assert third.status is not None
    assert third.status[0] is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert "streams_max (2)" in third.status[1]
    assert third.detail.reason == Reason.OVERLOADED
    assert third.detail.surely_not_done
    await first.half_close()
    again = Stream(rig, service)
    await again.send(local_get())
    assert again.replies[1].HasField("get")
    for stream in (second, third, again):
        await stream.stop()
    assert service.streams == 0


SMALL_BUFFERS = Limits(unsent_bytes_per_stream_max=4000, unsent_bytes_max=2500)
"""Limits that allow one reply of 1000 bytes per stream, and two across all streams."""


async def with_a_large_value(rig: ScriptedNode) -> None:
    stream = Stream(rig)
    await stream.send(put(b"k", bytes(1000)))
    rig.data.turn()
    rig.data.accept()
    await stream.stop()


@virtual_time
async def test_reads_are_rejected_as_overloaded_while_replies_are_unread(clock: VirtualClock) -> None:
    rig = leading(clock)
    await with_a_large_value(rig)
    service = exchange_service(rig, SMALL_BUFFERS)
    stream = Stream(rig, service)
    stream.reads.clear()
    await stream.send(local_get(), local_get(), local_get())
    assert service.unsent_bytes < SMALL_BUFFERS.unsent_bytes_per_stream_max
    stream.reads.set()
    await turns()
    assert service.unsent_bytes == 0
    assert stream.replies[1].HasField("get")
    for rejected in (stream.replies[2], stream.replies[3]):
        assert rejected.error.detail.reason == Reason.OVERLOADED
        assert rejected.error.detail.surely_not_done
        assert "unsent_bytes_per_stream_max (4000)" in rejected.error.message
    assert service.replies_dropped == 2
    await stream.send(local_get(), first_id=4)
    assert stream.replies[4].HasField("get")
    await stream.stop()


@virtual_time
async def test_unsent_replies_are_bounded_across_all_streams(clock: VirtualClock) -> None:
    rig = leading(clock)
    await with_a_large_value(rig)
    service = exchange_service(rig, SMALL_BUFFERS)
    streams = [Stream(rig, service) for _ in range(3)]
    for stream in streams:
        stream.reads.clear()
        await stream.send(local_get(b"absent"), local_get())
    for stream in streams:
        stream.reads.set()
    await turns()
    assert [stream.replies[2].HasField("get") for stream in streams] == [True, True, False]
    assert "unsent_bytes_max (2500)" in streams[2].replies[2].error.message
    for stream in streams:
        await stream.stop()


@virtual_time
async def test_stream_of_a_client_that_never_reads_is_terminated(clock: VirtualClock) -> None:
    rig = leading(clock)
    service = exchange_service(rig, SMALL_BUFFERS)
    stream, other = Stream(rig, service), Stream(rig, service)
    stream.reads.clear()
    await stream.send(put())
    await stream.send(*[put(b"")] * 200, first_id=2)
    assert stream.status is not None
    assert stream.status[0] is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert "unsent_bytes_per_stream_max (4000 bytes)" in stream.status[1]
    assert not stream.detail.surely_not_done, "the outcome of the put is unknown"
    assert rig.gateway.in_flight == service.unsent_bytes == 0
    await other.send(local_get())
    assert other.replies[1].HasField("get")
    await asyncio.gather(stream.task, return_exceptions=True)
    await other.stop()


async def read_to_the_end(stream: grpc.aio.StreamStreamCall[bytes, bytes]) -> None:
    while await stream.read() is not grpc.aio.EOF:
        pass


@pytest.mark.long
@both_engines
def test_real_stream_of_a_client_that_never_reads_is_terminated() -> None:
    asyncio.run(send_and_never_read())


async def send_and_never_read() -> None:
    clock = BootClock()
    rig = ScriptedNode(cast(VirtualClock, clock))
    service = exchange_service(rig, Limits(unsent_bytes_per_stream_max=1 << 20))

    def add(server: grpc.aio.Server) -> None:
        server.add_generic_rpc_handlers((service.handler(),))

    async with serving(add) as address, grpc.aio.insecure_channel(address) as channel:
        method: grpc.aio.StreamStreamMultiCallable[bytes, bytes] = channel.stream_stream(
            "/ostraka.v1.Exchange/Exchange"
        )
        stream = method()
        rejected = ExchangeRequest()
        for call_id in range(1000):
            rejected.calls.add(id=call_id)
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while service.streams_cut == 0:
                await stream.write(rejected.SerializeToString())
        with pytest.raises(grpc.aio.AioRpcError, match="unsent_bytes_per_stream_max"):
            await read_to_the_end(stream)
        assert service.unsent_bytes == 0
