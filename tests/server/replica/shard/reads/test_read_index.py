"""Any replica serves reads, either from its current state or after a read index is confirmed and applied."""

import pytest

from ostraka.v1.common_pb2 import BOUNDED, LINEARIZABLE, SERIALIZABLE, Reason, Strength
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import GetRequest, Operation, TxnRequest
from ostraka_server.base.values import Ballot, Entry
from ostraka_server.replica.shard.reads.read_index import ReadIndexRequest, ReadIndexResponse
from ostraka_server.rules.paxos.messages import Accept
from tests.server.replica.shard.calls import RecordedCall, bounded_get, get, get_many, get_since, put, whole_range
from tests.server.replica.shard.script import FIRST_NONCE, Script, new_group
from tests.server.rules.machine.commands import entry as entry_of


def following() -> Script:
    """Return a follower of replica 2 that has applied one put, and is at revision 2 and slot 1."""
    script = Script()
    script.led_by_2(entry_of(put()))
    return script


def leading() -> Script:
    script = Script()
    script.lead()
    return script


def submitted(script: Script, call: RecordedCall) -> RecordedCall:
    script.group.submit(call)
    script.turn()
    return call


def nonces(script: Script) -> list[int]:
    return [message.nonce for _, message in script.read_index_sent]


# Followers


def test_follower_serves_a_read_once_the_leaders_read_index_is_applied() -> None:
    script = following()
    call = submitted(script, RecordedCall(bounded_get(100)))
    assert script.read_index_sent == [(2, ReadIndexRequest(script.ballot, FIRST_NONCE))]
    script.return_read_index(2)
    assert not call.replies, "slot 2 is not applied yet"
    script.led_by_2(entry_of(put(b"k", b"new")))
    assert call.reply.get.kv.value == b"new"


@pytest.mark.parametrize("decided", [True, False])
def test_entry_is_applied_if_the_read_index_marks_it_as_decided(decided: bool) -> None:
    script = following()
    entry = Entry(2, script.ballot, entry_of(put(b"k", b"new")))
    script.hear(2, Accept(script.ballot, (entry,), 1))
    script.turn()
    call = RecordedCall(get())
    script.group.submit(call)
    script.group.stepper.receive_read_index(2, ReadIndexResponse(script.ballot, FIRST_NONCE, 2, decided=decided))
    script.turn()
    assert bool(call.replies) == decided
    if decided:
        assert call.reply.get.kv.value == b"new"


def test_entry_that_arrives_just_before_the_read_index_is_also_applied() -> None:
    """This happens to a spare follower, which is sent its entries only when it requests a read index."""
    script, call = following(), RecordedCall(get())
    script.group.submit(call)
    script.hear(2, Accept(script.ballot, (Entry(2, script.ballot, entry_of(put(b"k", b"new"))),), 1))
    script.group.stepper.receive_read_index(2, ReadIndexResponse(script.ballot, FIRST_NONCE, 2, decided=True))
    script.turn()
    assert call.reply.get.kv.value == b"new"


def test_reads_that_arrive_while_a_request_is_in_flight_wait_for_the_next() -> None:
    script = following()
    first = submitted(script, RecordedCall(bounded_get(100)))
    second = submitted(script, RecordedCall(bounded_get(100)))
    assert len(script.read_index_sent) == 1
    script.return_read_index(1)
    assert first.replies
    assert not second.replies
    script.turn()
    assert nonces(script) == [FIRST_NONCE, FIRST_NONCE + 1]
    script.return_read_index(1)
    assert second.replies


def test_lost_request_is_repeated_with_a_new_nonce() -> None:
    script = following()
    call = submitted(script, RecordedCall(bounded_get(100)))
    lost = script.read_index_sent[-1][1]
    script.now = script.group.read_index.deadline
    assert script.group.stepper.deadline <= script.now, "the driver must step the group in time"
    script.turn()
    assert nonces(script) == [FIRST_NONCE, FIRST_NONCE + 1]
    script.group.stepper.receive_read_index(2, ReadIndexResponse(lost.ballot, lost.nonce, 1))
    assert not call.replies, "a late response to the lost request is ignored"
    script.return_read_index(1)
    assert call.replies


def test_read_index_of_another_epoch_is_ignored() -> None:
    script = following()
    call = submitted(script, RecordedCall(bounded_get(100)))
    script.group.stepper.receive_read_index(2, ReadIndexResponse(Ballot(2, 1, 2), FIRST_NONCE, 1))
    assert not call.replies


def test_without_a_leader_the_read_goes_back_to_the_gateway() -> None:
    script = Script()
    call = submitted(script, RecordedCall(bounded_get(100)))
    assert script.rerouted == [call]
    assert not script.read_index_sent


def test_read_without_a_read_index_times_out_at_its_deadline() -> None:
    script = following()
    call = submitted(script, RecordedCall(bounded_get(100), deadline=0.5))
    script.expire(0.5)
    assert call.error.detail.reason == Reason.DEADLINE
    script.return_read_index(1)
    assert len(call.replies) == 1


def test_a_read_whose_leader_is_gone_goes_back_to_the_gateway() -> None:
    script = following()
    call = submitted(script, RecordedCall(bounded_get(100)))
    script.lead()
    assert script.rerouted == [call]
    submitted(script, call)
    script.acknowledge()
    assert call.reply.get.kv.value == b"v", "the new leader confirms the read itself"


def test_linearizable_reads_are_served_once_the_read_index_is_applied() -> None:
    script = following()
    calls = [RecordedCall(get()), RecordedCall(get_many(b"k", b"l")), RecordedCall(whole_range())]
    for call in calls:
        script.group.submit(call)
    assert nonces(script) == [FIRST_NONCE], "the first request is sent immediately"
    script.return_read_index(2)
    assert nonces(script) == [FIRST_NONCE, FIRST_NONCE + 1], "the reads that arrived meanwhile share one request"
    script.return_read_index(2)
    assert not any(call.replies for call in calls)
    script.led_by_2(entry_of(put(b"k", b"new")))
    one, many, range_ = (call.reply for call in calls)
    assert one.get.kv.value == many.range.kvs[0].value == range_.range.kvs[0].value == b"new"


def test_read_that_only_the_leader_can_serve_is_rerouted() -> None:
    script = following()
    read, transaction = (
        RecordedCall(get()),
        RecordedCall(Command(txn=TxnRequest(then=[Operation(get=GetRequest(key=b"k"))]))),
    )
    script.group.submit(read)
    script.group.submit(transaction)
    script.turn()
    assert script.rerouted == [transaction]
    script.return_read_index(1)
    assert read.replies


def test_replica_with_a_lost_store_serves_no_reads() -> None:
    script = following()
    script.group.applier.lose()
    call = submitted(script, RecordedCall(bounded_get(100)))
    assert script.rerouted == [call]


# Bounded staleness


def test_staleness_counts_from_when_the_request_was_sent() -> None:
    script = following()
    submitted(script, RecordedCall(bounded_get(0)))
    script.now = 0.2
    script.return_read_index(1)
    script.now = 0.3
    assert not script.group.calls.can_read_locally(RecordedCall(bounded_get(299)))
    call = RecordedCall(bounded_get(300))
    assert script.group.calls.can_read_locally(call)
    script.group.calls.read_locally(call)
    assert call.reply.get.staleness_ms == 300


def test_unapplied_read_index_does_not_prove_freshness() -> None:
    script = following()
    submitted(script, RecordedCall(bounded_get(0)))
    script.return_read_index(2)
    assert not script.group.calls.can_read_locally(RecordedCall(bounded_get(10_000)))


def test_heartbeat_alone_does_not_prove_freshness() -> None:
    script = following()
    assert not script.group.calls.can_read_locally(RecordedCall(bounded_get(10_000)))


def test_reported_staleness_is_measured_at_the_reply_and_rounded_up() -> None:
    script = following()
    call = submitted(script, RecordedCall(bounded_get(0)))
    script.now = 0.0101
    script.return_read_index(1)
    assert call.reply.get.staleness_ms == 11


def test_a_leader_is_as_fresh_as_its_last_confirmed_round() -> None:
    script = leading()
    assert not script.group.calls.can_read_locally(RecordedCall(bounded_get(10_000)))
    began = script.now
    submitted(script, RecordedCall(get()))
    script.now = began + 0.1
    script.acknowledge()
    assert script.group.calls.can_read_locally(RecordedCall(bounded_get(101)))
    assert not script.group.calls.can_read_locally(RecordedCall(bounded_get(99)))


def test_replica_is_fresh_only_from_the_slot_of_its_read_index_on() -> None:
    script = following()
    submitted(script, RecordedCall(bounded_get(0)))
    script.return_read_index(1)
    reads = script.group.read_index.pending
    assert reads.as_of(1) == 0.0
    assert reads.as_of(0) == float("-inf")


# Minimum revision


@pytest.mark.parametrize("strength", [SERIALIZABLE, BOUNDED, LINEARIZABLE])
def test_future_minimum_revision_is_rejected(strength: Strength.ValueType) -> None:
    script = leading()
    call = submitted(script, RecordedCall(get_since(2, strength=strength)))
    script.acknowledge()
    assert call.error.detail.reason == Reason.FUTURE_REVISION


def test_read_waits_for_the_clients_own_write() -> None:
    script = following()
    assert script.group.calls.can_read_locally(RecordedCall(get_since(2)))
    late = RecordedCall(get_since(3))
    assert not script.group.calls.can_read_locally(late)
    submitted(script, late)
    script.return_read_index(2)
    script.led_by_2(entry_of(put(b"k", b"own")))
    assert late.reply.get.kv.value == b"own"


# Leaders that receive a request for a read index


def test_leader_responds_immediately_if_it_forms_a_quorum_with_the_requester() -> None:
    script = leading()
    script.group.stepper.receive_read_index(3, ReadIndexRequest(script.ballot, 33))
    assert script.read_index_sent == [(3, ReadIndexResponse(script.ballot, 33, 1, decided=True))]


@pytest.mark.parametrize("rounds", [-1, 1])
def test_request_with_another_ballot_does_not_confirm_leadership(rounds: int) -> None:
    script = leading()
    ballot = Ballot(1, script.ballot.round + rounds, 2)
    script.group.stepper.receive_read_index(3, ReadIndexRequest(ballot, 33))
    script.turn()
    assert script.read_index_sent == []
    script.acknowledge()
    assert script.read_index_sent == [(3, ReadIndexResponse(ballot, 33, 1))]


def test_larger_group_responds_only_after_a_later_heartbeat_round() -> None:
    script = Script(new_group(members=5))
    script.lead(followers=(2, 3))
    submitted(script, RecordedCall(get()))
    script.group.stepper.receive_read_index(3, ReadIndexRequest(script.ballot, 33))
    script.turn()
    script.acknowledge((2, 4))
    assert script.read_index_sent == [], "the round began before the request"
    script.acknowledge((2, 4))
    assert script.read_index_sent == [(3, ReadIndexResponse(script.ballot, 33, 1, decided=True))]


def test_leader_does_not_respond_before_its_barrier_is_decided() -> None:
    script = Script()
    script.elect()
    script.group.stepper.receive_read_index(3, ReadIndexRequest(script.ballot, 33))
    script.turn()
    assert script.read_index_sent == []
    script.accept()
    script.acknowledge()
    assert script.read_index_sent == [(3, ReadIndexResponse(script.ballot, 33, 1, decided=True))]


def test_follower_ignores_requests_for_a_read_index() -> None:
    script = following()
    script.group.stepper.receive_read_index(3, ReadIndexRequest(script.ballot, 33))
    script.turn()
    script.lead()
    script.turn()
    script.acknowledge()
    assert script.read_index_sent == []


def test_deposed_leader_does_not_respond() -> None:
    script = leading()
    script.group.stepper.receive_read_index(3, ReadIndexRequest(Ballot(1, 0, 2), 33))
    script.turn()
    script.deposed()
    assert script.read_index_sent == []
