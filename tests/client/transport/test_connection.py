"""A connection to one node: framing, deadlines, limits and broken streams."""

import asyncio

import pytest

from ostraka import errors
from ostraka._transport.connection import (
    COMMAND_BYTES_MAX,
    CONNECT_TIMEOUT_S,
    EXPIRY_STEP_S,
    FRAME_BYTES_MAX,
    FRAME_CALLS_MAX,
    HALF_MIN,
    OVERLOAD_RETRY_MS,
    QUEUED_BYTES_MAX,
    UNANSWERED_CALLS_MAX,
)
from ostraka.errors import Status, to_wire
from ostraka.v1 import common_pb2 as pb
from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.kv_pb2 import PutResponse
from tests.client.transport.connections import calling, connect, put
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.transport.replies import silent


@virtual_time
async def test_concurrent_calls_share_a_frame(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    replies = await asyncio.gather(*calling(connection, 100))
    assert [len(frame.calls) for frame in node.frames] == [100]
    assert sorted(reply.put.header.revision for reply in replies) == list(range(2, 102))
    assert len({call.id for call in node.calls}) == 100
    await connection.close()


@virtual_time
async def test_a_single_call_is_sent_without_delay(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    await connection.call(put(b"k"), 5.0)
    assert clock.now() == 0.0
    assert len(node.frames) == 1
    await connection.close()


@virtual_time
async def test_while_a_frame_is_being_sent_the_next_one_grows(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    await connection.call(put(b"first"), 5.0)
    node.streams[0].pause = asyncio.Event()
    tasks = calling(connection, 1)
    await turns()
    for _ in range(3):
        tasks += calling(connection, 10)
        await turns()
    node.streams[0].pause.set()
    await asyncio.gather(*tasks)
    assert [len(frame.calls) for frame in node.frames] == [1, 1, 30]
    await connection.close()


@virtual_time
async def test_a_frame_is_bounded_in_calls_and_bytes(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    await asyncio.gather(*calling(connection, FRAME_CALLS_MAX + 1))
    assert [len(frame.calls) for frame in node.frames] == [FRAME_CALLS_MAX, 1]
    large = put(b"large", FRAME_BYTES_MAX)
    await asyncio.gather(*(connection.call(large, 5.0) for _ in range(3)))
    assert [len(frame.calls) for frame in node.frames[2:]] == [1, 1, 1]
    small = put(b"small", FRAME_BYTES_MAX // 3)
    node.frames.clear()
    await asyncio.gather(*(connection.call(command, 5.0) for command in (small, small, small, large, small)))
    assert [len(frame.calls) for frame in node.frames] == [2, 1, 1, 1], "a large command must have its own frame"
    await connection.close()


@virtual_time
async def test_replies_are_matched_to_calls_in_any_order(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    node.behaviour = silent
    tasks = calling(connection, 3)
    await turns()
    for call in reversed(node.calls):
        reply = Reply(id=call.id)
        reply.put.header.revision = int(call.command.put.key[1:]) + 10
        node.streams[0].deliver(reply)
    assert [reply.put.header.revision for reply in await asyncio.gather(*tasks)] == [10, 11, 12]
    await connection.close()


@virtual_time
async def test_a_call_carries_most_of_its_timeout_and_the_forwarded_flag(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    await connection.call(put(b"k"), 2.0, forwarded=True)
    await connection.call(put(b"k"), 0.0001)
    forwarded, hurried = node.calls
    assert (forwarded.timeout_ms, forwarded.forwarded) == (1900, True)
    assert (hurried.timeout_ms, hurried.forwarded) == (1, False)  # 0 would select the node's default.
    await connection.close()


@virtual_time
async def test_a_sent_call_ends_at_its_deadline_and_is_cancelled(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    node.behaviour = silent
    reply = await connection.call(put(b"k"), 2.0)
    assert clock.now() == pytest.approx(2.0)
    assert (reply.error.code, reply.error.detail.reason) == (Status.DEADLINE_EXCEEDED, pb.DEADLINE)
    assert not reply.error.detail.surely_not_done
    await turns()
    assert node.cancelled == [node.calls[0].id]
    await connection.close()


@virtual_time
async def test_each_call_keeps_its_own_deadline(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    node.behaviour = silent
    ends: list[float] = []

    async def call(timeout: float) -> None:
        await connection.call(put(b"k"), timeout)
        ends.append(clock.now())

    await asyncio.gather(*(call(timeout) for timeout in (3.0, 1.0, 2.0, 1.001)))
    assert ends == pytest.approx([1.0, 1.001, 2.0, 3.0], abs=EXPIRY_STEP_S)
    await connection.close()


@virtual_time
async def test_an_unsent_call_times_out_as_definitely_not_applied(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    await connection.call(put(b"first"), 5.0)
    node.streams[0].pause = asyncio.Event()
    blocking = calling(connection, 1)
    await turns()
    reply = await connection.call(put(b"k"), 1.0)
    assert reply.error.detail.surely_not_done
    node.streams[0].pause.set()
    await asyncio.gather(*blocking)
    await turns()
    assert [call.command.put.key for call in node.calls] == [b"first", b"k0"]
    assert node.cancelled == []  # The node never received the call.
    await connection.close()


@virtual_time
async def test_a_cancelled_call_is_withdrawn(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    node.behaviour = silent
    (sent,) = calling(connection, 1)
    await turns()
    sent.cancel()
    await turns()
    assert node.cancelled == [node.calls[0].id]
    node.streams[0].deliver(Reply(id=node.calls[0].id))  # The reply crossed the cancellation.
    (queued,) = calling(connection, 1)
    await turns(1)  # The call is queued, and the writer has not run yet.
    queued.cancel()
    await turns()
    assert len(node.calls) == 1
    await connection.close()


@virtual_time
async def test_a_broken_stream_distinguishes_sent_calls_from_unsent_ones(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    await connection.call(put(b"first"), 5.0)
    node.behaviour = silent
    node.streams[0].pause = asyncio.Event()
    (sent,) = calling(connection, 1)
    await turns()
    (queued,) = calling(connection, 1)
    await turns()
    node.streams[0].break_off("reset by peer")
    for task, surely_not_done in ((sent, False), (queued, True)):
        error = (await task).error
        assert (error.code, error.message) == (Status.UNAVAILABLE, "reset by peer")
        assert error.detail.surely_not_done is surely_not_done
    assert connection.ended
    late = (await connection.call(put(b"late"), 5.0)).error
    assert late.detail.surely_not_done
    assert clock.now() == 0.0
    await connection.close()


@virtual_time
async def test_a_call_without_a_connection_is_definitely_not_applied(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    node.up = False
    error = (await connection.call(put(b"k"), 5.0)).error
    assert (error.code, error.detail.surely_not_done) == (Status.UNAVAILABLE, True)
    assert clock.now() == 0.0


@virtual_time
async def test_connecting_times_out_before_the_call_does(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    node.hangs = True
    error = (await connection.call(put(b"k"), 5.0)).error
    assert (error.code, error.detail.surely_not_done) == (Status.UNAVAILABLE, True)
    assert clock.now() == pytest.approx(CONNECT_TIMEOUT_S)


@virtual_time
async def test_closing_ends_the_calls_in_flight(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    node.behaviour = silent
    tasks = calling(connection, 3)
    await turns()
    await connection.close()
    await connection.close()
    errors = [reply.error for reply in await asyncio.gather(*tasks)]
    assert [error.detail.surely_not_done for error in errors] == [False] * 3
    assert node.streams[0].closed


@pytest.mark.deep
@virtual_time
async def test_excess_calls_are_rejected_immediately(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    node.behaviour = silent
    tasks = calling(connection, UNANSWERED_CALLS_MAX)
    await turns()
    error = (await connection.call(put(b"one more"), 5.0)).error
    assert (error.detail.reason, error.detail.surely_not_done) == (pb.OVERLOADED, True)
    assert error.detail.retry_after_ms == OVERLOAD_RETRY_MS
    await connection.close()
    await asyncio.gather(*tasks)


@pytest.mark.deep
@virtual_time
async def test_expired_unsent_calls_count_toward_the_limit_until_the_stream_resumes(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    await connection.call(put(b"first"), 5.0)
    node.streams[0].pause = asyncio.Event()
    blocking = calling(connection, 1)
    await turns()
    expired = await asyncio.gather(*calling(connection, UNANSWERED_CALLS_MAX, timeout=0.1))
    assert {reply.error.detail.reason for reply in expired} == {pb.DEADLINE}
    assert (await connection.call(put(b"one more"), 5.0)).error.detail.reason == pb.OVERLOADED
    node.streams[0].pause.set()
    await asyncio.gather(*blocking)
    await turns()  # `gather` does not yield if its tasks are done.
    assert (await connection.call(put(b"k"), 5.0)).WhichOneof("result") == "put"
    await connection.close()


@virtual_time
async def test_calls_are_rejected_while_too_many_bytes_are_queued(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    await connection.call(put(b"first"), 5.0)
    node.streams[0].pause = asyncio.Event()
    tasks = calling(connection, 1)
    await turns()
    large = put(b"k", COMMAND_BYTES_MAX // 2)
    enough = QUEUED_BYTES_MAX // len(large) + 1
    tasks += [asyncio.create_task(connection.call(large, 5.0)) for _ in range(enough)]
    await turns()
    assert (await connection.call(put(b"k"), 5.0)).error.detail.reason == pb.OVERLOADED
    node.streams[0].pause.set()
    await asyncio.gather(*tasks)
    assert (await connection.call(put(b"k"), 5.0)).WhichOneof("result") == "put"
    await connection.close()


@virtual_time
async def test_an_oversized_command_is_rejected_without_affecting_others(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    good, huge = await asyncio.gather(
        connection.call(put(b"k"), 5.0),
        connection.call(put(b"k", COMMAND_BYTES_MAX), 5.0),
    )
    assert good.WhichOneof("result") == "put"
    assert (huge.error.code, huge.error.detail.reason) == (errors.Status.INVALID_ARGUMENT, pb.TOO_LARGE)
    assert f"exceeds the limit of {COMMAND_BYTES_MAX} bytes" in huge.error.message
    assert len(node.calls) == 1
    await connection.close()


@virtual_time
async def test_callers_resumed_by_one_frame_send_their_next_calls_in_two_frames(clock: VirtualClock) -> None:
    """Half of the callers send before the others resume, so that the node and the client work concurrently."""
    node, connection = connect(clock)
    node.behaviour = silent
    callers = 4 * HALF_MIN

    async def call_twice() -> None:
        for _ in range(2):
            await connection.call(put(b"k"), 5.0)

    tasks = [asyncio.create_task(call_twice()) for _ in range(callers)]
    await turns()
    node.streams[0].deliver(*(Reply(id=call.id, put=PutResponse()) for call in node.calls))
    await turns()
    assert [len(frame.calls) for frame in node.frames] == [callers, callers // 2, callers // 2]
    node.streams[0].deliver(*(Reply(id=call.id, put=PutResponse()) for call in node.calls))
    await asyncio.gather(*tasks)
    await connection.close()


@virtual_time
async def test_the_last_replies_are_delivered_although_the_stream_ends(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    node.behaviour = silent
    tasks = calling(connection, 4 * HALF_MIN)
    await turns()
    node.streams[0].deliver(*(Reply(id=call.id, put=PutResponse()) for call in node.calls))
    await turns(1)
    await connection.close()
    assert {(await task).WhichOneof("result") for task in tasks} == {"put"}


@virtual_time
async def test_a_malformed_frame_ends_the_connection(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    node.behaviour = silent
    (task,) = calling(connection, 1)
    await turns()
    node.streams[0].deliver_raw(b"\xff\xff")
    error = (await task).error
    assert error.code == Status.INTERNAL
    await turns()
    assert connection.ended and node.streams[0].closed


@virtual_time
async def test_calls_on_a_rejected_stream_are_definitely_not_applied(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    node.behaviour = silent
    (call,) = calling(connection, 1)
    await turns()
    node.streams[0].break_off(to_wire(Status.RESOURCE_EXHAUSTED, "streams_max", surely_not_done=True))
    assert (await call).error.detail.surely_not_done


@virtual_time
async def test_many_cancellations_are_divided_among_frames(clock: VirtualClock) -> None:
    node, connection = connect(clock)
    node.behaviour = silent
    calls = [asyncio.ensure_future(connection.call(put(b"k"), 5.0)) for _ in range(FRAME_CALLS_MAX + 1)]
    await turns()
    for call in calls:
        call.cancel()
    await turns()
    assert [len(frame.cancel) for frame in node.frames if frame.cancel] == [FRAME_CALLS_MAX, 1]
    await connection.close()
