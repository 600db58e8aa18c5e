"""Linearizable reads are numbered and confirmed in batches, and are served once their read index is applied."""

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.shard.reads.read_index import PendingReads
from tests.rigs.clocks import ManualClock
from tests.server.replica.shard.calls import RecordedCall, get


def queued_reads(count: int, clock: ManualClock | None = None) -> tuple[PendingReads, list[RecordedCall]]:
    reads = PendingReads(clock or ManualClock(0.0))
    calls = [RecordedCall(get()) for _ in range(count)]
    for call in calls:
        reads.add(call)
    return reads, calls


def test_reads_of_one_iteration_share_a_number_and_later_ones_get_the_next() -> None:
    reads, _ = queued_reads(2)
    assert reads.start_request(0.0) == 1
    assert not reads.has_queued
    reads.add(RecordedCall(get()))
    assert reads.start_request(0.0) == 2


def test_confirmed_read_waits_for_its_read_index() -> None:
    reads, calls = queued_reads(2)
    reads.start_request(0.0)
    reads.confirm(1, 7)
    assert reads.take_ready(6) == []
    assert reads.take_ready(7) == calls
    assert reads.take_ready(8) == []


def test_each_read_waits_for_its_own_read_index() -> None:
    reads, (first,) = queued_reads(1)
    reads.start_request(0.0)
    second = RecordedCall(get())
    reads.add(second)
    reads.start_request(0.0)
    reads.confirm(2, 4)
    reads.confirm(1, 9)
    assert reads.take_ready(5) == [second]
    assert reads.take_ready(9) == [first]


def test_failed_request_returns_its_reads_that_have_no_reply_yet() -> None:
    reads, (waiting, withdrawn) = queued_reads(2)
    reads.start_request(0.0)
    withdrawn.respond(Reply())
    assert reads.fail(1) == [waiting]
    assert len(reads) == 0


def test_take_queued_returns_only_reads_without_a_request() -> None:
    reads, _ = queued_reads(1)
    reads.start_request(0.0)
    late = RecordedCall(get())
    reads.add(late)
    assert reads.take_queued() == [late]
    assert len(reads) == 1


def test_read_times_out_in_every_state() -> None:
    reads, (confirmed,) = queued_reads(1, clock := ManualClock(0.0))
    reads.start_request(0.0)
    reads.confirm(1, 100)
    requested, queued, patient = RecordedCall(get()), RecordedCall(get()), RecordedCall(get(), deadline=99.0)
    reads.add(requested)
    reads.add(patient)
    reads.start_request(0.0)
    reads.add(queued)
    clock.run_timers(10.0)
    assert all(call.error.detail.surely_not_done for call in (confirmed, requested, queued))
    assert not patient.replies
    assert reads.fail(2) == [patient]


def test_reads_with_a_reply_are_not_retained() -> None:
    reads, calls = queued_reads(50)
    reads.start_request(0.0)
    reads.confirm(1, 10**6)  # The store is stuck, so this slot is never applied.
    for call in calls:
        call.respond(Reply())
    assert len(reads) == 0
    assert reads.take_ready(10**6) == []


def test_read_indexes_whose_reads_are_gone_do_not_accumulate() -> None:
    reads, (patient,) = queued_reads(1)
    reads.confirm(reads.start_request(0.0), 10**6)
    for _ in range(100):
        reads.add(cancelled := RecordedCall(get()))
        reads.confirm(reads.start_request(0.0), 10**6)
        cancelled.respond(Reply())
    assert len(reads._confirmed) <= 3
    assert reads.take_ready(10**6) == [patient]
