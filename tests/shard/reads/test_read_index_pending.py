"""Linearizable reads: numbered together, confirmed together, answered when the read point is applied."""

from __future__ import annotations

from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.shard.reads.read_index import PendingReads
from tests.shard.asking import Asked, get
from tests.shard.script import ScriptClock


def gathered(count: int, clock: ScriptClock | None = None) -> tuple[PendingReads, list[Asked]]:
    reads = PendingReads(clock or ScriptClock())
    calls = [Asked(get()) for _ in range(count)]
    for call in calls:
        reads.add(call)
    return reads, calls


def test_reads_of_one_turn_share_a_number_and_later_ones_get_the_next() -> None:
    reads, _ = gathered(2)
    assert reads.start_request(0.0) == 1
    assert not reads.has_queued
    reads.add(Asked(get()))
    assert reads.start_request(0.0) == 2


def test_a_confirmed_read_waits_for_its_point() -> None:
    reads, calls = gathered(2)
    reads.start_request(0.0)
    reads.confirm(1, 7)
    assert reads.take_ready(6) == []
    assert reads.take_ready(7) == calls
    assert reads.take_ready(8) == []


def test_each_read_waits_for_its_own_point() -> None:
    reads, (first,) = gathered(1)
    reads.start_request(0.0)
    second = Asked(get())
    reads.add(second)
    reads.start_request(0.0)
    reads.confirm(2, 4)
    reads.confirm(1, 9)
    assert reads.take_ready(5) == [second]
    assert reads.take_ready(9) == [first]


def test_what_cannot_be_confirmed_goes_elsewhere_unless_it_was_answered() -> None:
    reads, (waiting, withdrawn) = gathered(2)
    reads.start_request(0.0)
    withdrawn.respond(Reply())
    assert reads.fail(1) == [waiting]
    assert len(reads) == 0


def test_a_follower_gives_up_what_was_not_asked_for() -> None:
    reads, _ = gathered(1)
    reads.start_request(0.0)
    late = Asked(get())
    reads.add(late)
    assert reads.take_queued() == [late]
    assert len(reads) == 1


def test_a_read_expires_wherever_it_is() -> None:
    reads, (confirmed,) = gathered(1, clock := ScriptClock())
    reads.start_request(0.0)
    reads.confirm(1, 100)
    asked, queued, patient = Asked(get()), Asked(get()), Asked(get(), deadline=99.0)
    reads.add(asked)
    reads.add(patient)
    reads.start_request(0.0)
    reads.add(queued)
    clock.run_timers(10.0)
    assert all(call.error.detail.surely_not_done for call in (confirmed, asked, queued))
    assert not patient.replies
    assert reads.fail(2) == [patient]


def test_reads_that_have_their_answer_are_not_kept() -> None:
    reads, calls = gathered(50)
    reads.start_request(0.0)
    reads.confirm(1, 10**6)  # the store is stuck, the slot is never applied
    for call in calls:
        call.respond(Reply())
    assert len(reads) == 0
    assert reads.take_ready(10**6) == []


def test_read_indexes_whose_reads_are_gone_do_not_accumulate() -> None:
    reads, (patient,) = gathered(1)
    reads.confirm(reads.start_request(0.0), 10**6)
    for _ in range(100):
        reads.add(cancelled := Asked(get()))
        reads.confirm(reads.start_request(0.0), 10**6)
        cancelled.respond(Reply())
    assert len(reads._confirmed) <= 3
    assert reads.take_ready(10**6) == [patient]
