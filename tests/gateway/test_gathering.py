"""What a gathering does where its parts do not answer as it expects."""

from __future__ import annotations

from ostraka.v1.common_pb2 import Position, Reason
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import RangeRequest, RangeResponse
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.gateway.gathering import PATIENCE_S, Gathering
from ostraka_server.gateway.layout import Shard
from tests.client.virtual_time import VirtualClock, turns, virtual_time


@virtual_time
async def test_a_part_that_was_split_meanwhile_has_no_one_revision_so_all_begins_anew(clock: VirtualClock) -> None:
    begun, replies = list[Call](), list[Reply]()
    gathering = Gathering(begun.append, 1000, clock)
    command = Command(range=RangeRequest(key=b"a", range_end=b"z"))
    call = Call(command.SerializeToString(), command, 5.0, replies.append)
    gathering.begin(call, [Shard(1, 1, b"", b"m"), Shard(2, 2, b"m", b"")])
    await turns()
    first, second = begun
    first.answer(Reply(range=RangeResponse(read_revision=5)))
    position = Position(parts=[Position.Part(start=b"m", revision=7), Position.Part(start=b"t", revision=9)])
    second.answer(Reply(range=RangeResponse(read_revision=7, position=position)))
    await turns()
    assert begun == [first, second, call]
    assert not replies


@virtual_time
async def test_a_position_is_read_part_by_part_where_the_node_does_not_know_of_the_split_yet(
    clock: VirtualClock,
) -> None:
    begun, replies = list[Call](), list[Reply]()
    parts = [Position.Part(start=b"a", revision=5), Position.Part(start=b"m", revision=7)]
    position = Position(parts=parts, end=b"z")
    for start, expected in ((b"a", [(b"a", b"m", 5), (b"m", b"z", 7)]), (b"p", [(b"p", b"z", 7)])):
        command = Command(range=RangeRequest(key=start, range_end=b"z", position=position, without_count=True))
        call = Call(command.SerializeToString(), command, 5.0, replies.append)
        Gathering(begun.append, 1000, clock).begin(call, [Shard(1, 1, b"", b"")])
        for _ in expected:
            await turns()
            begun[-1].answer(Reply(range=RangeResponse()))
        await turns()
        assert [(each.request.key, each.request.range_end, each.request.revision) for each in begun] == expected
        assert replies.pop().range.position == position
        begun.clear()


@virtual_time
async def test_a_part_for_which_a_node_has_no_room_is_asked_for_again_for_a_while(clock: VirtualClock) -> None:
    asked_at, replies = list[float](), list[Reply]()

    def refuse(part: Call) -> None:
        if part.request.key == b"a":
            asked_at.append(clock.now())
        part.respond(errors.overloaded("it"))

    command = Command(range=RangeRequest(key=b"a", range_end=b"z", count_only=True))
    call = Call(command.SerializeToString(), command, clock.now() + 5.0, replies.append)
    Gathering(refuse, 1000, clock).begin(call, [Shard(1, 1, b"", b"m"), Shard(2, 2, b"m", b"")])
    await clock.sleep(2.0)
    assert replies[0].error.detail.reason == Reason.OVERLOADED
    assert PATIENCE_S - 0.1 <= asked_at[-1] - asked_at[0] <= PATIENCE_S
    assert len(asked_at) > 2
