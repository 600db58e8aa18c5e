"""The deadline queue times calls out truthfully and keeps no finished calls."""

from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.deadlines import RESOLUTION_S, DeadlineQueue
from tests.rigs.clocks import virtual_time
from tests.server.replica.shard.calls import RecordedCall, put


def unknown(call):
    call.respond(errors.deadline(surely_not_done=False))


@virtual_time
async def test_each_call_times_out_at_its_own_deadline(clock):
    queue, start = DeadlineQueue(clock), clock.now()
    late, early = RecordedCall(put(), start + 2), RecordedCall(put(), start + 1)
    queue.add(late, None)
    queue.add(early, None)
    await clock.sleep(0.999)
    assert list(queue) == [late, early]
    await clock.sleep(0.002)
    assert list(queue) == [late] and early.error.detail.surely_not_done
    await clock.sleep(1)
    assert not queue and late.is_done


@virtual_time
async def test_only_the_current_owner_chooses_the_timeout_reply(clock):
    queued, proposed = DeadlineQueue(clock), DeadlineQueue(clock, unknown)
    call = RecordedCall(put(), clock.now() + 1)
    queued.add(call, None)
    proposed.add(call, None)
    assert not queued
    await clock.sleep(2)
    assert not call.error.detail.surely_not_done


@virtual_time
async def test_a_call_with_a_reply_leaves_immediately_and_its_owner_is_notified(clock):
    dropped = []
    queue = DeadlineQueue(clock, on_drop=lambda call, value: dropped.append(value))
    cancelled, removed = RecordedCall(put()), RecordedCall(put())
    queue.add(cancelled, "cancelled")
    queue.add(removed, "removed")
    cancelled.respond(errors.cancelled())
    assert queue.items() == [(removed, "removed")]
    assert queue.take() == [removed]
    removed.respond(errors.cancelled())
    queue.add(removed, "finished")
    assert not queue and dropped == ["cancelled"]


@virtual_time
async def test_a_timeout_handler_may_add_the_call_again_and_move_other_calls(clock):
    first, second = RecordedCall(put(), clock.now() + 5), RecordedCall(put(), clock.now() + 5)
    timed_out = []

    def extend_both(call):
        timed_out.append(call)
        for each in (first, second):
            queue.add(each, None, clock.now() + 1)

    queue = DeadlineQueue(clock, extend_both)
    for call in (first, second):
        queue.add(call, None, clock.now() + 1)
    await clock.sleep(2.5)
    assert timed_out == [first, first]


@virtual_time
async def test_close_deadlines_share_one_scan(clock):
    times, start = set(), clock.now()
    queue = DeadlineQueue(clock, lambda call: times.add(clock.now()))
    for step in range(100):
        queue.add(RecordedCall(put(), start + 1 + step * RESOLUTION_S / 200), None)
    await clock.sleep(1 + 1.1 * RESOLUTION_S)
    assert not queue and len(times) == 2
