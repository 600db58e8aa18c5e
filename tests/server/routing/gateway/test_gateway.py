"""The gateway: which calls it rejects, routes or parks, and that every call gets a reply."""

import pytest

from ostraka.errors import Status
from ostraka.v1.common_pb2 import Reason
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import CompactRequest
from ostraka_server.base.levels import HIGHEST, MINIMUM
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.request_levels import Feature
from ostraka_server.routing.gateway import executor
from ostraka_server.routing.gateway.gateway import LAYOUT_LAG_S, PARKED_RETRY_S
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.rigs.node.base import reason
from tests.rigs.node.stepped import LIMITS, ScriptedNode
from tests.server.replica.shard.calls import bounded_get, get, local_get, put
from tests.server.rules.machine.commands import batch, delete, gets, puts
from tests.server.rules.machine.splitting import split_shard

WAIT_S = LIMITS.read_point_wait_ms / 1000


def assert_goes_elsewhere(replies: list[Reply]) -> None:
    """Assert that the caller may retry, and should use another node."""
    assert reason(replies) == Reason.NO_LEADER
    error = replies[0].error
    assert (error.code, error.detail.surely_not_done) == (Status.UNAVAILABLE, True)


@virtual_time
async def test_calls_are_rejected_before_the_groups_are_open(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock, opened=False)
    rig.gateway.waits_for(["n2", "n3"])
    (reply,) = rig.submit(put())
    assert reply.error.detail.reason == Reason.NOT_READY
    assert "n2, n3" in reply.error.message
    assert reply.error.detail.surely_not_done


@virtual_time
async def test_malformed_command_is_rejected(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    for junk in (b"\xff\xff", b"", Command(), put(b""), put(b"k" * (LIMITS.key_bytes_max + 1))):
        call, replies = rig.submit_call(junk)
        assert call is None
        assert reason(replies) in (Reason.INVALID, Reason.TOO_LARGE)
    assert rig.gateway.in_flight == 0


@virtual_time
async def test_only_a_node_of_the_test_kit_shortens_leases(clock: VirtualClock) -> None:
    rig, command = ScriptedNode(clock), Command(age_leases={"key": b"k", "leases": [5], "elapsed_ms": 1})
    rig.data.lead()
    (reply,) = rig.submit(command)
    assert reply.error.detail.reason == Reason.INVALID and "ostraka.testing" in reply.error.message
    assert (rig.wakes, rig.gateway.in_flight) == (0, 0)

    rig.gateway.serves_test_kit = True
    assert not any("ostraka.testing" in each.error.message for each in rig.submit(command))


@virtual_time
async def test_leader_accepts_the_call_and_wakes_the_group(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    rig.data.lead()
    replies = rig.submit(put())
    assert rig.wakes == 1
    rig.data.turn()
    rig.data.accept()
    assert replies[0].HasField("put")
    assert rig.gateway.in_flight == 0


@virtual_time
async def test_without_a_leader_only_callers_with_another_node_are_sent_away(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    redirected: list[Reply] = []
    rig.gateway.submit(put().SerializeToString(), 4000, redirected.append, prefers_other_node=True)
    parked = rig.submit(put(), 4000)
    await clock.sleep(WAIT_S - 0.01)
    assert not redirected
    await clock.sleep(0.1)
    assert_goes_elsewhere(redirected)
    await clock.sleep(3.0)
    rig.led_by_2()
    assert not parked
    assert len(rig.others.forwarded) == 1


@virtual_time
async def test_a_write_that_could_go_elsewhere_waits_out_a_leader_transfer(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    replies: list[Reply] = []
    rig.gateway.submit(put().SerializeToString(), 4000, replies.append, prefers_other_node=True)
    await clock.sleep(WAIT_S / 2)
    rig.led_by_2()
    await clock.sleep(2 * WAIT_S)
    assert not replies
    assert len(rig.others.forwarded) == 1


@virtual_time
async def test_follower_forwards_the_call_to_the_leader(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    rig.led_by_2()
    replies = rig.submit(put())
    (sent,) = rig.others.forwarded
    assert sent.node == "n2"
    sent.reply(Reply(id=5))
    assert replies == [Reply(id=5)]


@virtual_time
async def test_forwarded_call_is_not_forwarded_again(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    rig.led_by_2()
    (reply,) = rig.submit(put(), forwarded=True)
    assert reply.error.detail.reason == Reason.NOT_LEADER
    assert (reply.error.detail.leader_node, reply.error.detail.leader_address) == ("n2", "n2:7401")
    assert reply.error.detail.surely_not_done
    assert not rig.others.forwarded


@virtual_time
async def test_forwarded_call_does_not_wait_for_a_leader(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    assert reason(rig.submit(put(), forwarded=True)) == Reason.NO_LEADER


@virtual_time
async def test_local_read_is_served_without_a_leader(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    (reply,) = rig.submit(local_get())
    assert reply.HasField("get")


@virtual_time
async def test_bounded_read_is_served_locally_once_the_leader_returns_a_read_index(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    rig.led_by_2()
    replies = rig.submit(bounded_get(100))
    assert rig.wakes == 0, "the read index is requested without waking the group"
    rig.data.return_read_index(0)
    assert replies[0].HasField("get")
    assert not rig.others.forwarded
    assert rig.submit(bounded_get(100))[0].HasField("get"), "the replica is fresh enough now"
    assert rig.wakes == 0


@virtual_time
async def test_bounded_read_without_a_read_index_is_sent_to_another_node(clock: VirtualClock) -> None:
    for forwarded in (False, True):
        rig = ScriptedNode(clock)
        rig.led_by_2()  # The leader never responds in this test.
        replies = rig.submit(bounded_get(100), 2000, forwarded=forwarded)
        await clock.sleep(WAIT_S - 0.01)
        rig.data.expire(clock.now())
        assert not replies
        await clock.sleep(0.01)
        rig.data.expire(clock.now())
        assert_goes_elsewhere(replies)


@virtual_time
async def test_bounded_read_waits_no_longer_for_a_leader_than_for_a_read_index(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    replies, write, strict = (rig.submit(command, 2000) for command in (bounded_get(100), put(), get()))
    await clock.sleep(WAIT_S - 0.01)
    assert not replies
    await clock.sleep(0.01 + PARKED_RETRY_S)
    assert_goes_elsewhere(replies)
    assert not write and not strict, "other nodes would also have to wait for a leader"


@virtual_time
async def test_bounded_read_times_out_if_its_deadline_comes_first(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    replies = rig.submit(bounded_get(100), 300)
    await clock.sleep(0.29)
    assert not replies
    await clock.sleep(0.01 + PARKED_RETRY_S)
    assert reason(replies) == Reason.DEADLINE


@virtual_time
async def test_a_bounded_read_of_a_lost_store_goes_to_the_leader(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    rig.led_by_2()
    rig.data.group.applier.lose()
    rig.submit(bounded_get(100))
    assert [sent.node for sent in rig.others.forwarded] == ["n2"]


@virtual_time
async def test_parked_call_is_forwarded_as_soon_as_a_leader_is_known(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    replies = rig.submit(put())
    await clock.sleep(1.0)
    assert not replies
    assert rig.gateway.parked == 1
    rig.led_by_2()
    assert [sent.node for sent in rig.others.forwarded] == ["n2"]
    assert rig.gateway.parked == 0


@virtual_time
async def test_call_without_a_leader_times_out_at_its_deadline(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    replies = rig.submit(put(), 1000)
    await clock.sleep(0.99)
    assert not replies
    await clock.sleep(0.02 + PARKED_RETRY_S)
    assert reason(replies) == Reason.DEADLINE
    assert replies[0].error.detail.surely_not_done
    assert rig.gateway.in_flight == 0


@virtual_time
async def test_returned_call_is_retried_after_a_delay(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    rig.led_by_2()
    replies = rig.submit(put())
    rig.others.forwarded[0].reply(errors.no_leader(1))
    await turns()
    assert len(rig.others.forwarded) == 1
    await clock.sleep(PARKED_RETRY_S)
    assert len(rig.others.forwarded) == 2
    assert not replies


@virtual_time
async def test_returned_call_is_executed_locally_if_this_node_is_now_the_leader(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    rig.led_by_2()
    rig.submit(put())
    rig.data.lead()
    rig.others.forwarded[0].reply(errors.no_leader(1))
    await clock.sleep(PARKED_RETRY_S)
    rig.data.turn()
    assert len(rig.data.proposed()) == 2


@virtual_time
async def test_cancelled_parked_call_is_not_forwarded(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    call, replies = rig.submit_call(put())
    assert call is not None
    rig.gateway.cancel(call)
    assert rig.gateway.in_flight == 0
    assert rig.gateway.tally.operations["put", Status.CANCELLED] == 1
    assert not rig.gateway.tally.errors[Reason.DEADLINE], "a cancellation is not a timeout"
    rig.led_by_2()
    await clock.sleep(5.0)
    assert not rig.others.forwarded
    assert len(replies) == 1


@virtual_time
async def test_a_withdrawn_write_is_not_proposed(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    rig.data.lead()
    call, replies = rig.submit_call(put())
    assert call is not None
    rig.gateway.cancel(call)
    rig.data.turn()
    assert len(rig.data.proposed()) == 1, "only the barrier is proposed"
    assert not replies[0].error.detail.surely_not_done, "the gateway does not check whether the write was proposed"


@virtual_time
async def test_call_gets_one_reply_despite_leader_change_cancellation_and_timeout(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    rig.data.lead()
    call, replies = rig.submit_call(put(), 1000)
    rig.data.turn()
    assert call is not None
    rig.data.deposed()
    rig.gateway.cancel(call)
    rig.data.expire(clock.now() + 100)
    rig.data.led_by_2(b"")
    await clock.sleep(5.0)
    assert len(replies) == 1
    assert rig.gateway.in_flight == 0
    assert not rig.others.forwarded


@virtual_time
async def test_multi_key_request_counts_as_one_call_per_key(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    rig.submit(puts((b"a", b""), (b"b", b""), (b"c", b"")))
    assert rig.gateway.in_flight == 3
    assert reason(rig.submit(gets(b"a", b"b"))) == Reason.OVERLOADED
    await clock.sleep(3.0)
    assert rig.gateway.in_flight == 0
    assert rig.gateway.tally.operations["put", Status.DEADLINE_EXCEEDED] == 3
    assert sum(rig.gateway.tally.seconds["put"].counts) == 3


@virtual_time
async def test_batch_members_are_counted_by_kind(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    assert reason(rig.submit(batch(put(b"a"), delete(b"b"), put(b"", b"")))) == Reason.INVALID
    operations = rig.gateway.tally.operations
    assert operations["put", Status.INVALID_ARGUMENT] == 2 and operations["delete", Status.INVALID_ARGUMENT] == 1


@virtual_time
async def test_calls_in_flight_are_bounded(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    waiting = [rig.submit(put()) for _ in range(LIMITS.calls_in_flight_max)]
    (reply,) = rig.submit(get())
    assert reply.error.detail.reason == Reason.OVERLOADED
    assert reply.error.detail.retry_after_ms > 0
    assert "calls_in_flight_max" in reply.error.message
    await clock.sleep(3.0)
    assert [reason(replies) for replies in waiting] == [Reason.DEADLINE] * 3
    assert rig.submit(get()) == []


@pytest.mark.parametrize(("requested_ms", "given_s"), [(0, 2.0), (500, 0.5), (3_600_000, 4.0)])
def test_every_call_has_a_deadline(requested_ms: int, given_s: float) -> None:
    @virtual_time
    async def check(clock: VirtualClock) -> None:
        rig = ScriptedNode(clock)
        call, _ = rig.submit_call(put(), requested_ms)
        assert call is not None
        assert call.deadline == clock.now() + given_s

    check()


@virtual_time
async def test_closing_gateway_rejects_new_calls_and_waits_for_those_in_flight(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    waiting = rig.submit(put(), 1000)
    await rig.gateway.close()
    assert clock.now() == pytest.approx(1.0, abs=2 * PARKED_RETRY_S)
    assert reason(waiting) == Reason.DEADLINE
    (reply,) = rig.submit(put())
    assert reply.error.detail.reason == Reason.SHUTTING_DOWN
    assert reply.error.detail.surely_not_done


@virtual_time
async def test_idle_gateway_closes_immediately(clock: VirtualClock) -> None:
    await ScriptedNode(clock).gateway.close()
    assert clock.now() == 0.0


@virtual_time
async def test_request_with_a_shard_number_goes_to_that_group(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    rig.data.lead()
    for shard in (0, 1):
        rig.submit(put())
        replies = rig.submit(Command(compact=CompactRequest(shard=shard, revision=1 + shard)))
        rig.data.accept()
        assert replies[0].compact.header.shard == 1
    assert rig.data.group.machine.compact_revision == 2
    replies = rig.submit(Command(compact=CompactRequest(shard=7, revision=1)))
    await clock.sleep(LAYOUT_LAG_S + 0.1)  # The gateway waits because the shard may be about to appear.
    (reply,) = replies
    assert reply.error.detail.reason == Reason.NO_SUCH_SHARD
    assert rig.gateway.in_flight == 0


@virtual_time
async def test_shard_number_is_required_if_there_are_several_shards(clock: VirtualClock) -> None:
    rig = ScriptedNode(clock)
    split_shard(rig.data.group.machine, 2, b"m")
    rig.local.refresh()
    (reply,) = rig.submit(Command(compact=CompactRequest(revision=1)))
    assert reply.error.detail.reason == Reason.INVALID
    assert "shard" in reply.error.message
    assert rig.gateway.in_flight == 0


@virtual_time
async def test_a_command_is_retried_until_a_new_shard_has_the_minimum_level(clock):
    rig, increment = ScriptedNode(clock), Command(update={"key": b"counter", "increment": 1})
    rig.data.lead()
    assert reason(rig.submit(increment)) == Reason.NO_LEADER

    assert rig.data.group.proposer.raise_level(MINIMUM)
    rig.data.accept()
    replies = rig.submit(increment)
    rig.data.accept()
    assert [reply.HasField("update") for reply in replies] == [True]


@virtual_time
async def test_a_request_is_retried_while_the_level_that_it_needs_is_being_raised(clock, monkeypatch):
    monkeypatch.setattr(executor, "missing_feature", lambda call, level: Feature(HIGHEST, "a new feature"))
    rig, command = ScriptedNode(clock), Command(put={"key": b"key"})
    rig.data.lead()
    assert reason(rig.submit(command)) == Reason.NOT_UPGRADED
    assert rig.data.group.proposer.raise_level(HIGHEST)
    assert reason(rig.submit(command)) == Reason.NO_LEADER
