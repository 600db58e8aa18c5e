"""The gateway: which calls it rejects, routes or parks, and that every call gets a reply."""

from __future__ import annotations

from functools import partial

import pytest

from ostraka.errors import Status
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import CompactRequest
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.config import Limits
from ostraka_server.gateway.gateway import LAYOUT_LAG_S, PARKED_RETRY_S, Gateway
from ostraka_server.gateway.local import LocalReplicas, Shortage
from ostraka_server.gateway.routing import RoutingTable
from ostraka_server.levels import Level
from ostraka_server.paxos.messages import Heartbeat
from ostraka_server.values import Ballot
from tests.client.virtual_time import VirtualClock, turns, virtual_time
from tests.gateway.wiring import OtherNodes, connect
from tests.machine.commands import batch, delete, gets, puts
from tests.machine.splitting import split_shard
from tests.shard.calls import bounded_get, get, local_get, put
from tests.shard.script import Script, new_group

LIMITS = Limits(calls_in_flight_max=3, default_timeout_ms=2000, timeout_ms_max=4000)
WAIT_S = LIMITS.read_point_wait_ms / 1000


class Entrance:
    """A gateway on n1 in front of the data shard's replica. The test plays the replica's peers."""

    def __init__(self, clock: VirtualClock, *, opened: bool = True) -> None:
        self.clock = clock
        self.forwarder = OtherNodes()
        self.gateway = Gateway(node="n1", limits=LIMITS, clock=clock)
        self.system, self.data = new_group(number=0), Script(new_group(number=1))
        self.shortage: Shortage | None = None
        """The shortage that applies to writes, if any."""
        self.data.host.on_reroute = partial(self.gateway.reroute, 1)
        self.local = LocalReplicas(RoutingTable(), {0: self.system, 1: self.data.group}, lambda group: self.shortage)
        if opened:
            connect(self.gateway, self.local, clock, self.forwarder)

    wakes = property(lambda self: self.data.host.wakes)

    def submit(self, command: Command | bytes, timeout_ms: int = 0, *, forwarded: bool = False) -> list[Reply]:
        """Submit a command, and return the list that receives its reply."""
        return self.submit_call(command, timeout_ms, forwarded=forwarded)[1]

    def submit_call(
        self, command: Command | bytes, timeout_ms: int = 0, *, forwarded: bool = False
    ) -> tuple[Call | None, list[Reply]]:
        replies: list[Reply] = []
        data = command if isinstance(command, bytes) else command.SerializeToString()
        return self.gateway.submit(data, timeout_ms, replies.append, forwarded=forwarded), replies

    def led_by_2(self) -> None:
        """Deliver a heartbeat that makes n2 the leader."""
        self.data.hear(2, Heartbeat(Ballot(1, self.data.ballot.round + 1, 2), 1, 0))
        self.data.turn()


def assert_goes_elsewhere(replies: list[Reply]) -> None:
    """Assert that the caller may retry, and should use another node."""
    assert reason(replies) == Reason.NO_LEADER
    error = replies[0].error
    assert (error.code, error.detail.surely_not_done) == (Status.UNAVAILABLE, True)


def reason(replies: list[Reply]) -> Reason.ValueType:
    (reply,) = replies
    assert reply.HasField("error"), reply
    return reply.error.detail.reason


@virtual_time
async def test_calls_are_rejected_before_the_groups_are_open(clock: VirtualClock) -> None:
    entrance = Entrance(clock, opened=False)
    entrance.gateway.waits_for(["n2", "n3"])
    (reply,) = entrance.submit(put())
    assert reply.error.detail.reason == Reason.NOT_READY
    assert "n2, n3" in reply.error.message
    assert reply.error.detail.surely_not_done


@virtual_time
async def test_malformed_command_is_rejected(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    for junk in (b"\xff\xff", b"", Command(), put(b""), put(b"k" * (LIMITS.key_bytes_max + 1))):
        call, replies = entrance.submit_call(junk)
        assert call is None
        assert reason(replies) in (Reason.INVALID, Reason.TOO_LARGE)
    assert entrance.gateway.in_flight == 0


@virtual_time
async def test_leader_accepts_the_call_and_wakes_the_group(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    entrance.data.lead()
    replies = entrance.submit(put())
    assert entrance.wakes == 1
    entrance.data.turn()
    entrance.data.accept()
    assert replies[0].HasField("put")
    assert entrance.gateway.in_flight == 0


@virtual_time
async def test_without_a_leader_only_callers_with_another_node_are_sent_away(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    redirected: list[Reply] = []
    entrance.gateway.submit(put().SerializeToString(), 4000, redirected.append, prefers_other_node=True)
    parked = entrance.submit(put(), 4000)
    await clock.sleep(WAIT_S - 0.01)
    assert not redirected
    await clock.sleep(0.1)
    assert_goes_elsewhere(redirected)
    await clock.sleep(3.0)
    entrance.led_by_2()
    assert not parked
    assert len(entrance.forwarder.forwarded) == 1


@virtual_time
async def test_a_write_that_could_go_elsewhere_waits_out_a_leader_transfer(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    replies: list[Reply] = []
    entrance.gateway.submit(put().SerializeToString(), 4000, replies.append, prefers_other_node=True)
    await clock.sleep(WAIT_S / 2)
    entrance.led_by_2()
    await clock.sleep(2 * WAIT_S)
    assert not replies
    assert len(entrance.forwarder.forwarded) == 1


@virtual_time
async def test_follower_forwards_the_call_to_the_leader(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    entrance.led_by_2()
    replies = entrance.submit(put())
    (sent,) = entrance.forwarder.forwarded
    assert sent.node == "n2"
    sent.reply(Reply(id=5))
    assert replies == [Reply(id=5)]


@virtual_time
async def test_forwarded_call_is_not_forwarded_again(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    entrance.led_by_2()
    (reply,) = entrance.submit(put(), forwarded=True)
    assert reply.error.detail.reason == Reason.NOT_LEADER
    assert (reply.error.detail.leader_node, reply.error.detail.leader_address) == ("n2", "n2:7401")
    assert reply.error.detail.surely_not_done
    assert not entrance.forwarder.forwarded


@virtual_time
async def test_forwarded_call_does_not_wait_for_a_leader(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    assert reason(entrance.submit(put(), forwarded=True)) == Reason.NO_LEADER


@virtual_time
async def test_local_read_is_served_without_a_leader(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    (reply,) = entrance.submit(local_get())
    assert reply.HasField("get")


@virtual_time
async def test_bounded_read_is_served_locally_once_the_leader_returns_a_read_index(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    entrance.led_by_2()
    replies = entrance.submit(bounded_get(100))
    assert entrance.wakes == 0, "the read index is requested without waking the group"
    entrance.data.return_read_index(0)
    assert replies[0].HasField("get")
    assert not entrance.forwarder.forwarded
    assert entrance.submit(bounded_get(100))[0].HasField("get"), "the replica is fresh enough now"
    assert entrance.wakes == 0


@virtual_time
async def test_bounded_read_without_a_read_index_is_sent_to_another_node(clock: VirtualClock) -> None:
    for forwarded in (False, True):
        entrance = Entrance(clock)
        entrance.led_by_2()  # The leader never responds in this test.
        replies = entrance.submit(bounded_get(100), 2000, forwarded=forwarded)
        await clock.sleep(WAIT_S - 0.01)
        entrance.data.expire(clock.now())
        assert not replies
        await clock.sleep(0.01)
        entrance.data.expire(clock.now())
        assert_goes_elsewhere(replies)


@virtual_time
async def test_bounded_read_waits_no_longer_for_a_leader_than_for_a_read_index(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    replies, write, strict = (entrance.submit(command, 2000) for command in (bounded_get(100), put(), get()))
    await clock.sleep(WAIT_S - 0.01)
    assert not replies
    await clock.sleep(0.01 + PARKED_RETRY_S)
    assert_goes_elsewhere(replies)
    assert not write and not strict, "other nodes would also have to wait for a leader"


@virtual_time
async def test_bounded_read_times_out_if_its_deadline_comes_first(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    replies = entrance.submit(bounded_get(100), 300)
    await clock.sleep(0.29)
    assert not replies
    await clock.sleep(0.01 + PARKED_RETRY_S)
    assert reason(replies) == Reason.DEADLINE


@virtual_time
async def test_a_bounded_read_of_a_lost_store_goes_to_the_leader(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    entrance.led_by_2()
    entrance.data.group.applier.lose()
    entrance.submit(bounded_get(100))
    assert [sent.node for sent in entrance.forwarder.forwarded] == ["n2"]


@virtual_time
async def test_parked_call_is_forwarded_as_soon_as_a_leader_is_known(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    replies = entrance.submit(put())
    await clock.sleep(1.0)
    assert not replies
    assert entrance.gateway.parked == 1
    entrance.led_by_2()
    assert [sent.node for sent in entrance.forwarder.forwarded] == ["n2"]
    assert entrance.gateway.parked == 0


@virtual_time
async def test_call_without_a_leader_times_out_at_its_deadline(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    replies = entrance.submit(put(), 1000)
    await clock.sleep(0.99)
    assert not replies
    await clock.sleep(0.02 + PARKED_RETRY_S)
    assert reason(replies) == Reason.DEADLINE
    assert replies[0].error.detail.surely_not_done
    assert entrance.gateway.in_flight == 0


@virtual_time
async def test_returned_call_is_retried_after_a_delay(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    entrance.led_by_2()
    replies = entrance.submit(put())
    entrance.forwarder.forwarded[0].reply(errors.no_leader(1))
    await turns()
    assert len(entrance.forwarder.forwarded) == 1
    await clock.sleep(PARKED_RETRY_S)
    assert len(entrance.forwarder.forwarded) == 2
    assert not replies


@virtual_time
async def test_returned_call_is_executed_locally_if_this_node_is_now_the_leader(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    entrance.led_by_2()
    entrance.submit(put())
    entrance.data.lead()
    entrance.forwarder.forwarded[0].reply(errors.no_leader(1))
    await clock.sleep(PARKED_RETRY_S)
    entrance.data.turn()
    assert len(entrance.data.proposed()) == 2


@virtual_time
async def test_cancelled_parked_call_is_not_forwarded(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    call, replies = entrance.submit_call(put())
    assert call is not None
    entrance.gateway.cancel(call)
    assert entrance.gateway.in_flight == 0
    assert entrance.gateway.tally.operations["put", Status.CANCELLED] == 1
    assert not entrance.gateway.tally.errors[Reason.DEADLINE], "a cancellation is not a timeout"
    entrance.led_by_2()
    await clock.sleep(5.0)
    assert not entrance.forwarder.forwarded
    assert len(replies) == 1


@virtual_time
async def test_a_withdrawn_write_is_not_proposed(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    entrance.data.lead()
    call, replies = entrance.submit_call(put())
    assert call is not None
    entrance.gateway.cancel(call)
    entrance.data.turn()
    assert len(entrance.data.proposed()) == 1, "only the barrier is proposed"
    assert not replies[0].error.detail.surely_not_done, "the gateway does not check whether the write was proposed"


@virtual_time
async def test_call_gets_one_reply_despite_leader_change_cancellation_and_timeout(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    entrance.data.lead()
    call, replies = entrance.submit_call(put(), 1000)
    entrance.data.turn()
    assert call is not None
    entrance.data.deposed()
    entrance.gateway.cancel(call)
    entrance.data.expire(clock.now() + 100)
    entrance.data.led_by_2(b"")
    await clock.sleep(5.0)
    assert len(replies) == 1
    assert entrance.gateway.in_flight == 0
    assert not entrance.forwarder.forwarded


@virtual_time
async def test_multi_key_request_counts_as_one_call_per_key(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    entrance.submit(puts((b"a", b""), (b"b", b""), (b"c", b"")))
    assert entrance.gateway.in_flight == 3
    assert reason(entrance.submit(gets(b"a", b"b"))) == Reason.OVERLOADED
    await clock.sleep(3.0)
    assert entrance.gateway.in_flight == 0
    assert entrance.gateway.tally.operations["put", Status.DEADLINE_EXCEEDED] == 3
    assert sum(entrance.gateway.tally.seconds["put"].counts) == 3


@virtual_time
async def test_batch_members_are_counted_by_kind(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    assert reason(entrance.submit(batch(put(b"a"), delete(b"b"), put(b"", b"")))) == Reason.INVALID
    operations = entrance.gateway.tally.operations
    assert operations["put", Status.INVALID_ARGUMENT] == 2 and operations["delete", Status.INVALID_ARGUMENT] == 1


@virtual_time
async def test_calls_in_flight_are_bounded(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    waiting = [entrance.submit(put()) for _ in range(LIMITS.calls_in_flight_max)]
    (reply,) = entrance.submit(get())
    assert reply.error.detail.reason == Reason.OVERLOADED
    assert reply.error.detail.retry_after_ms > 0
    assert "calls_in_flight_max" in reply.error.message
    await clock.sleep(3.0)
    assert [reason(replies) for replies in waiting] == [Reason.DEADLINE] * 3
    assert entrance.submit(get()) == []


@pytest.mark.parametrize(("requested_ms", "given_s"), [(0, 2.0), (500, 0.5), (3_600_000, 4.0)])
def test_every_call_has_a_deadline(requested_ms: int, given_s: float) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        entrance = Entrance(clock)
        call, _ = entrance.submit_call(put(), requested_ms)
        assert call is not None
        assert call.deadline == clock.now() + given_s

    check()


@virtual_time
async def test_closing_gateway_rejects_new_calls_and_waits_for_those_in_flight(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    waiting = entrance.submit(put(), 1000)
    await entrance.gateway.close()
    assert clock.now() == pytest.approx(1.0, abs=2 * PARKED_RETRY_S)
    assert reason(waiting) == Reason.DEADLINE
    (reply,) = entrance.submit(put())
    assert reply.error.detail.reason == Reason.SHUTTING_DOWN
    assert reply.error.detail.surely_not_done


@virtual_time
async def test_idle_gateway_closes_immediately(clock: VirtualClock) -> None:
    await Entrance(clock).gateway.close()
    assert clock.now() == 0.0


@virtual_time
async def test_request_with_a_shard_number_goes_to_that_group(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    entrance.data.lead()
    for shard in (0, 1):
        entrance.submit(put())
        replies = entrance.submit(Command(compact=CompactRequest(shard=shard, revision=1 + shard)))
        entrance.data.accept()
        assert replies[0].compact.header.shard == 1
    assert entrance.data.group.machine.compact_revision == 2
    replies = entrance.submit(Command(compact=CompactRequest(shard=7, revision=1)))
    await clock.sleep(LAYOUT_LAG_S + 0.1)  # The gateway waits because the shard may be about to appear.
    (reply,) = replies
    assert reply.error.detail.reason == Reason.NO_SUCH_SHARD
    assert entrance.gateway.in_flight == 0


@virtual_time
async def test_shard_number_is_required_if_there_are_several_shards(clock: VirtualClock) -> None:
    entrance = Entrance(clock)
    split_shard(entrance.data.group.machine, 2, b"m")
    entrance.local.refresh()
    (reply,) = entrance.submit(Command(compact=CompactRequest(revision=1)))
    assert reply.error.detail.reason == Reason.INVALID
    assert "shard" in reply.error.message
    assert entrance.gateway.in_flight == 0


@virtual_time
async def test_a_request_is_retried_while_the_level_that_it_needs_is_being_raised(clock):
    entrance, increment = Entrance(clock), Command(update={"key": b"counter", "increment": 1})
    entrance.data.lead()
    assert reason(entrance.submit(increment)) == Reason.NOT_UPGRADED
    assert entrance.data.group.proposer.raise_level(Level.UPDATES)
    assert reason(entrance.submit(increment)) == Reason.NO_LEADER
