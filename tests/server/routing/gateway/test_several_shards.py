"""How the gateway routes, broadcasts or rejects calls when there are several shards."""

from collections.abc import Sequence

import pytest

from ostraka.errors import Status
from ostraka.v1.common_pb2 import Position, Reason
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import CompactRequest, RangeRequest
from ostraka.v1.lease_pb2 import GrantRequest
from ostraka.v1.lock_pb2 import AcquireRequest, Fence, FencedRequest
from ostraka.v1.transaction_pb2 import Attempt, OutcomeRequest
from ostraka_server.replica.calls.call import Call
from ostraka_server.routing.coordination.snapshots import PARTS_MAX
from ostraka_server.routing.gateway.gateway import PARKED_RETRY_S
from ostraka_server.routing.gateway.routing import FIRST_LAYOUT
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.node.stepped import SteppedNode
from tests.server.replica.shard.calls import whole_range
from tests.server.rules.machine.commands import batch, close, get, gets, numbered, put, puts, register, txn


def two_shards(clock: VirtualClock) -> SteppedNode:
    """Return a node whose shard 1 has the keys before `m`, and whose shard 2 has the rest."""
    node = SteppedNode(clock)
    node.split(b"m")
    return node


def fenced(name: bytes, **request: object) -> Command:
    return Command(fenced=FencedRequest(fences=[Fence(name=name, token=1)], **request))


OVER_TWO = {
    "puts": puts((b"a", b""), (b"z", b"")),
    "gets": gets(b"a", b"z"),
    "batch": batch(put(b"a"), put(b"z")),
}


@pytest.mark.parametrize("command", OVER_TWO.values(), ids=OVER_TWO)
def test_a_single_shard_command_that_spans_two_shards_is_rejected(command: Command) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        node = two_shards(clock)
        replies = node.submit(command)
        await turns()
        (reply,) = replies
        assert reply.error.detail.reason == Reason.INVALID
        assert f"the {command.WhichOneof('request')} request spans shards 1 and 2" in reply.error.message
        assert {group.machine.revision for group in node.groups.values()} == {1}, "nothing was applied"

    check()


@virtual_time
async def test_a_command_within_one_shard_is_executed_there(clock: VirtualClock) -> None:
    node = two_shards(clock)
    (reply,) = node.submit(txn(then=[put(b"m"), put(b"z")]))
    assert reply.txn.succeeded
    (reply,) = node.submit(Command(acquire=AcquireRequest(name=b"n", owner=5, ttl_ms=1000)))
    assert reply.HasField("acquire"), reply
    assert (node.groups[1].machine.revision, node.groups[2].machine.revision) == (1, 3)


@virtual_time
async def test_a_session_request_without_a_shard_goes_to_every_shard(clock: VirtualClock) -> None:
    """Generated gRPC clients are not aware of shards."""
    node = two_shards(clock)
    for command, status in ((register(7), 0), (close(7), Status.FAILED_PRECONDITION)):
        replies = node.submit(command)
        await turns()
        assert replies[0].WhichOneof("result") == command.WhichOneof("request")
        for sequence, key in enumerate((b"a", b"z"), 1):
            (reply,) = node.submit(numbered(put(key), 7, sequence))
            assert reply.error.code == status, reply


@virtual_time
async def test_a_lease_is_granted_in_the_shard_of_its_key(clock: VirtualClock) -> None:
    node = two_shards(clock)
    (reply,) = node.submit(Command(grant=GrantRequest(lease=5, ttl_ms=1000)))
    assert "key is empty, but the cluster has several shards" in reply.error.message
    (reply,) = node.submit(Command(grant=GrantRequest(key=b"z", lease=5, ttl_ms=1000)))
    assert reply.HasField("grant")
    assert [len(node.groups[number].machine.lessor.leases) for number in (1, 2)] == [0, 1]


@virtual_time
async def test_compaction_applies_to_one_shard(clock: VirtualClock) -> None:
    node = two_shards(clock)
    node.submit(put(b"z"))
    assert node.submit(Command(compact=CompactRequest(shard=2, revision=2)))[0].HasField("compact")
    assert [node.groups[number].machine.compact_revision for number in (1, 2)] == [0, 2]


@virtual_time
async def test_a_call_routed_by_an_old_layout_reaches_the_shard_of_its_key(clock: VirtualClock) -> None:
    node = two_shards(clock)
    table = node.local.table
    current, table.layout = table.layout, FIRST_LAYOUT
    write, read = node.submit(put(b"z")), node.submit(get(b"z"))
    assert not write and not read, "shard 1 does not own the key"
    table.layout = current
    await clock.sleep(PARKED_RETRY_S)
    assert write[0].HasField("put") and read[0].HasField("get")
    assert node.groups[2].machine.get(b"z") is not None


@virtual_time
async def test_a_forwarded_read_that_now_spans_shards_returns_to_its_sender(clock: VirtualClock) -> None:
    node = two_shards(clock)
    (reply,) = node.submit(whole_range(), forwarded=True)
    assert reply.error.detail.reason == Reason.WRONG_SHARD
    assert reply.error.detail.surely_not_done


@virtual_time
async def test_range_waits_for_a_missing_shard_until_its_deadline(
    clock: VirtualClock,
) -> None:
    node = two_shards(clock)
    node.submit(put(b"z"))
    late = node.groups.pop(2)
    found, missed = node.submit(whole_range(), 1000), node.submit(whole_range(), 200)
    await clock.sleep(0.5)
    assert not found
    assert [reply.error.detail.reason for reply in missed] == [Reason.DEADLINE]
    node.groups[2] = late
    await clock.sleep(2 * PARKED_RETRY_S)
    assert [kv.key for kv in found[0].range.kvs] == [b"z"]
    assert node.gateway.in_flight == 0


@pytest.mark.deep
@pytest.mark.parametrize(
    ("starts", "revision"),
    [
        ((b"", b"z", b"m"), 1),
        ((b"", b"m", b"m"), 1),
        ([b"%05d" % n for n in range(PARTS_MAX + 1)], 1),
        ((b"", b"m"), 0),
    ],
)
def test_an_invalid_position_is_rejected(starts: Sequence[bytes], revision: int) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        position = Position(parts=[Position.Part(start=start, revision=revision) for start in starts])
        node = two_shards(clock)
        replies = node.submit(Command(range=RangeRequest(key=b"a", range_end=b"\0", position=position)))
        await turns()
        assert "the position is invalid; use one that the server returned" in replies[0].error.message

    check()


@virtual_time
async def test_a_cross_shard_range_counts_as_one_call(clock: VirtualClock) -> None:
    node = two_shards(clock)
    replies: list[Reply] = node.submit(whole_range())
    assert node.gateway.in_flight == 1
    await turns(30)
    assert len(replies) == 1
    assert node.gateway.tally.operations["range", 0] == 1


@virtual_time
async def test_a_write_retried_after_a_split_gets_its_saved_reply(clock: VirtualClock) -> None:
    node = SteppedNode(clock)
    node.submit(register(5))
    write = numbered(txn(then=[put(b"a"), put(b"z")]), 5, 1)
    (first,) = node.submit(write)
    node.split(b"m")
    replies = node.submit(write)
    await turns()
    assert replies[0].txn.succeeded
    assert replies[0].txn.header.revision == first.txn.header.revision
    assert {group.machine.revision for group in node.groups.values() if group.id} == {first.txn.header.revision}


@virtual_time
async def test_call_for_a_shard_that_only_the_client_knows_yet_waits_for_it(clock: VirtualClock) -> None:
    node = SteppedNode(clock)
    replies = node.submit(register(5, shard=2))
    assert not replies
    node.split(b"m")
    await clock.sleep(2 * PARKED_RETRY_S)
    node.settle()
    assert replies[0].HasField("register")


@pytest.mark.parametrize(("rounds_ahead", "pending"), [(0, False), (1, True)])
def test_a_leader_does_not_abort_the_attempt_of_a_later_leader(rounds_ahead: int, pending: bool) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        node = two_shards(clock)
        ballot = node.groups[1].replica.ballot
        attempt = Attempt(group=1, round=ballot.round + rounds_ahead, replica=ballot.replica, number=9, anchor=b"a")
        command, replies = Command(outcome=OutcomeRequest(attempt=attempt)), list[Reply]()
        node.gateway.begin(Call(command.SerializeToString(), command, clock.now() + 1, replies.append))
        (reply,) = replies
        assert (reply.WhichOneof("result"), reply.outcome.pending) == ("outcome", pending)

    check()


@virtual_time
async def test_a_request_of_a_newer_release_is_rejected_as_not_upgraded(clock: VirtualClock) -> None:
    node = SteppedNode(clock)
    field_99 = b"\x9a\x06\x00"
    reasons = [node.submit(Command.FromString(data))[0].error.detail.reason for data in (field_99, b"")]
    assert reasons == [Reason.NOT_UPGRADED, Reason.INVALID]


@virtual_time
async def test_a_commit_whose_keys_were_split_returns_to_its_coordinator(clock: VirtualClock) -> None:
    """Routing it again would repeat it until its deadline, while its transaction holds intents in other shards."""
    node = SteppedNode(clock)
    node.submit(register(7))
    node.split(b"m")
    commit = numbered(Command(commit={"attempt": {"group": 1, "anchor": b"a"}, "start": b"a", "end": b"z"}), 7, 1)
    replies: list[Reply] = []
    node.gateway.begin(Call(commit.SerializeToString(), commit, clock.now() + 60, replies.append, forwarded=True))
    await turns()
    assert [(reply.error.detail.reason, reply.error.detail.surely_not_done) for reply in replies] == [
        (Reason.WRONG_SHARD, True)
    ]
