"""Requests over a replica connection: batching, truthful outcomes, cancellation and flow control."""

import pytest

from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.replica.calls.call import Call
from ostraka_server.routing.gateway.shard_client import Cancel, OnReply
from ostraka_server.routing.peers import rpc
from ostraka_server.routing.peers.frames import FrameReader, encode
from ostraka_server.routing.peers.rpc import RpcClient, RpcServer
from ostraka_server.wire.replica_pb2 import Frame, Request
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.server.replica.shard.calls import RecordedCall, get, put

DONE = Reply(put={})


class Buffer:
    """One direction of a connection. It holds the frames until the test takes them."""

    def __init__(self) -> None:
        self.unsent_bytes = 0
        self.lanes: list[int] = []
        self.frames: list[Frame] = []

    def write(self, frame: bytes) -> None:
        self.frames += FrameReader().feed(frame)
        self.unsent_bytes += len(frame)

    @property
    def has_queued_requests(self) -> bool:
        return self.unsent_bytes >= rpc.BATCH_BYTES_MAX

    def send_requests(self, frame: Frame, size: int) -> None:
        self.write(encode(frame))

    def send_responses(self, lane: int, frame: Frame, size: int) -> None:
        self.lanes.append(lane)
        self.write(encode(frame))

    def take(self) -> list[Frame]:
        frames, self.frames, self.unsent_bytes = self.frames, [], 0
        return frames


class Connection:
    """Both ends of a connection. The test replies to the calls in `served`."""

    def __init__(self, clock: VirtualClock) -> None:
        self.there, self.back = Buffer(), Buffer()
        self.client, self.server = RpcClient("n2", self.there, clock), RpcServer(self._serve, self.back)
        self.served: list[Call] = []

    def _serve(self, request: Request, on_reply: OnReply) -> Call:
        self.served.append(Call(request.command, Command.FromString(request.command), 10.0, on_reply))
        return self.served[-1]

    def send(self, command: Command) -> tuple[list[Reply], Cancel]:
        replies: list[Reply] = []
        return replies, self.client.send(RecordedCall(command), replies.append, relay=False)

    async def exchange(self) -> None:
        await turns()
        for frame in self.there.take():
            self.server.receive(frame)
        self.client.flush_soon()
        await turns()
        for frame in self.back.take():
            self.client.receive(frame)


@virtual_time
async def test_the_requests_and_responses_of_one_iteration_share_a_frame(clock: VirtualClock) -> None:
    connection = Connection(clock)
    (write, _), (read, _) = connection.send(put()), connection.send(get())
    await turns()
    assert [[each.timeout_ms for each in frame.requests] for frame in connection.there.frames] == [[9500, 9500]]
    await connection.exchange()
    connection.served[1].respond(Reply(get={}))
    connection.served[0].respond(DONE)
    await turns()
    assert len(connection.back.frames) == 1
    await connection.exchange()
    assert (write, read) == ([DONE], [Reply(get={})])


@virtual_time
async def test_a_lost_connection_fails_written_requests_as_unknown_and_cancels_them(clock: VirtualClock) -> None:
    connection = Connection(clock)
    written, _ = connection.send(put())
    await connection.exchange()
    queued, _ = connection.send(put())
    connection.client.close()
    connection.server.close()
    await turns()
    assert [reply.error.detail.surely_not_done for reply in written + queued] == [False, True]
    assert [call.is_done for call in connection.served] == [True]
    assert not connection.there.frames and not connection.back.frames


@virtual_time
async def test_a_cancelled_request_is_not_written_or_is_cancelled_at_the_peer(clock: VirtualClock) -> None:
    connection = Connection(clock)
    written, cancel_written = connection.send(put())
    await connection.exchange()
    queued, cancel_queued = connection.send(put())
    assert (cancel_written(), cancel_queued()) == (True, False)
    await connection.exchange()
    assert [call.is_done for call in connection.served] == [True]
    assert not written and not queued


@virtual_time
async def test_a_repeated_frame_executes_nothing_twice(clock: VirtualClock) -> None:
    connection = Connection(clock)
    connection.send(put())
    await turns()
    connection.there.frames *= 2
    await connection.exchange()
    assert len(connection.served) == 1


@virtual_time
async def test_large_requests_wait_in_the_queue_instead_of_delaying_heartbeats(clock: VirtualClock) -> None:
    connection = Connection(clock)
    for _ in range(5):
        connection.send(put(value=bytes(rpc.BATCH_BYTES_MAX)))
    for written in range(1, 6):
        await clock.sleep(0.1)
        assert len(connection.there.frames) == 1
        await connection.exchange()
        assert len(connection.served) == written


@virtual_time
async def test_a_slow_reader_gets_errors_for_reads_and_all_results_of_writes(clock: VirtualClock) -> None:
    connection = Connection(clock)
    (write, _), (read, _) = connection.send(put()), connection.send(get())
    await connection.exchange()
    connection.back.unsent_bytes = rpc.UNSENT_READ_BYTES_MAX + 1
    connection.served[0].respond(DONE)
    connection.served[1].respond(Reply(get={}))
    await connection.exchange()
    assert (write, read[0].error.detail.reason) == ([DONE], Reason.OVERLOADED)
    assert connection.back.lanes == [rpc.OVERTAKING_RESPONSES, rpc.RESPONSES]


def test_a_request_or_response_that_exceeds_a_frame_fails_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        connection = Connection(clock)
        (write, _), (read, _) = connection.send(put(value=bytes(101))), connection.send(get())
        await connection.exchange()
        (served,) = connection.served
        served.respond(Reply(get={"kv": {"value": bytes(101)}}))
        await connection.exchange()
        assert [reply.error.detail.reason for reply in write + read] == [Reason.TOO_LARGE] * 2

    monkeypatch.setattr(rpc, "PAYLOAD_BYTES_MAX", 100)
    check()


@virtual_time
async def test_a_renewal_overtakes_the_requests_that_wait_for_the_link(clock: VirtualClock) -> None:
    connection = Connection(clock)
    for _ in range(3):
        connection.send(put(value=bytes(rpc.BATCH_BYTES_MAX)))
    await turns()
    replies, _ = connection.send(Command(renew={}))
    for _ in range(3):
        await connection.exchange()
    assert [call.spec.name for call in connection.served] == ["put", "renew", "put", "put"]

    connection.served[1].respond(Reply(renew={}))
    await connection.exchange()
    assert replies == [Reply(renew={})]
