"""A waiter stays in a lock's queue while it has a call in flight, and for a grace period afterwards."""

from math import inf

import pytest

from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.lock_pb2 import AcquireRequest, ReleaseRequest, WaitRequest
from ostraka_server.base.levels import HIGHEST, Level
from ostraka_server.replica.shard.waits.lock_waits import ABSENT_S, LockWaits
from ostraka_server.rules.machine import Machine
from tests.rigs.clocks import ManualClock
from tests.server.replica.shard.calls import RecordedCall
from tests.server.replica.shard.script import Script
from tests.server.rules.machine.bases import apply, empty
from tests.server.rules.machine.commands import entry


def queued(clock: ManualClock | None = None) -> tuple[Machine, LockWaits]:
    """Return a machine in which owner 3 holds the lock, and owner 4 joined the queue at time 0 but has no call yet."""
    machine, waits = empty(), LockWaits(clock or ManualClock(0.0), lambda call: Reply())
    door = [AcquireRequest(name=b"door", owner=owner, ttl_ms=60_000) for owner in (3, 4)]
    apply(machine, entry(*(Command(acquire=each) for each in door), level=Level.LEASES))
    waits.start(machine.lessor.locks, 0.0)
    return machine, waits


def call(deadline: float) -> RecordedCall:
    return RecordedCall(Command(wait=WaitRequest(name=b"door", owner=4)), deadline)


def test_waiter_without_a_call_is_evicted_after_the_grace_period() -> None:
    _, waits = queued()
    assert waits.next_eviction_at == ABSENT_S and not waits.take_absent(0.9 * ABSENT_S, list)
    (gone,) = waits.take_absent(ABSENT_S, list)
    assert (gone.name, gone.owner, gone.only_waiting) == (b"door", 4, True)


def test_grace_period_of_a_waiter_starts_when_its_call_ends() -> None:
    machine, waits = queued(clock := ManualClock(0.0))
    assert waits.take(call(deadline=10.0), machine.lessor.locks)
    assert waits.next_eviction_at == inf and not waits.take_absent(9.0, list)
    clock.run_timers(10.0)
    assert waits.next_eviction_at == 10.0 + ABSENT_S


def test_a_waiter_is_absent_from_the_moment_its_call_is_cancelled() -> None:
    machine, waits = queued(ManualClock(2.0))
    waits.take(cancelled := call(deadline=10.0), machine.lessor.locks)
    cancelled.respond(Reply())
    assert waits.next_eviction_at == 2.0 + ABSENT_S
    assert waits.take_all() == []


def test_a_repeated_poll_does_not_reveal_a_lock_that_is_being_released() -> None:
    machine, waits = queued()
    apply(machine, entry(Command(release=ReleaseRequest(name=b"door", owner=3)), level=Level.LEASES))
    waits.on_changes(machine.lessor.locks.changes, 0.0)
    (release,) = waits.take_absent(ABSENT_S, list)
    assert not release.only_waiting

    first = call(deadline=10.0)
    assert waits.take(first, machine.lessor.locks)
    assert waits.take(call(deadline=10.0), machine.lessor.locks)
    assert first.reply.HasField("error")


@pytest.mark.parametrize("is_before_eviction", [True, False])
@pytest.mark.parametrize("is_batched", [False, True])
def test_a_repeated_acquire_gets_a_token_only_if_it_keeps_the_lock(is_before_eviction: bool, is_batched: bool) -> None:
    def acquire(owner: int) -> Command:
        return Command(acquire=AcquireRequest(name=b"door", owner=owner, ttl_ms=60_000))

    def propose(command: Command) -> RecordedCall:
        write = RecordedCall(command, script.now + 60)
        script.group.submit(write)
        elapse(0.1)
        return write

    def elapse(seconds: float) -> None:
        for _ in range(round(seconds / 0.05)):
            script.now += 0.05
            script.turn()
            script.acknowledge()

    script = Script()
    script.lead()
    script.group.proposer.raise_level(HIGHEST)
    script.accept()
    for command in (acquire(3), acquire(4), Command(release=ReleaseRequest(name=b"door", owner=3))):
        propose(command)
        script.accept()
    locks = script.group.machine.lessor.locks
    granted = locks.token(b"door")

    elapse(ABSENT_S - 0.2)
    for _ in range(2):  # The eviction would wait for the entries that advance the clock for leases.
        script.accept()
    if not is_before_eviction:
        elapse(0.3)
    repeated = propose(Command(batch={"commands": [acquire(4)]}) if is_batched else acquire(4))
    elapse(0.2)
    script.accept()
    script.accept()

    reply = repeated.reply.batch.replies[0] if is_batched else repeated.reply
    assert reply.acquire.token == locks.token(b"door") != 0
    assert (reply.acquire.token == granted) is is_before_eviction
