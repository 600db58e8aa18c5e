"""No step visits all locks of a shard."""

from unittest.mock import PropertyMock, patch

import pytest

from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.replica.shard.waits import lock_waits
from ostraka_server.replica.shard.waits.lock_waits import ABSENT_S, LockWaits
from ostraka_server.rules.machine.key_range import KeyRange
from ostraka_server.rules.machine.lease import locks
from ostraka_server.rules.machine.mvcc import deleting
from tests.rigs.clocks import ManualClock
from tests.server.rules.machine.txn.staging import Shard, leased

NAMES = [b"%02d" % number for number in range(100)]


def acquires(names: list[bytes], first_owner: int = 1) -> list[Command]:
    return [
        Command(acquire={"name": name, "owner": owner, "ttl_ms": 60_000})
        for owner, name in enumerate(names, first_owner)
    ]


@pytest.mark.deep
@pytest.mark.parametrize("step_keys", [1, 8])
def test_the_locks_of_a_split_are_dropped_in_steps_with_the_same_result(step_keys):
    def child():
        return Shard(*acquires(NAMES), *acquires(NAMES, 101), leased(b"00", 1), leased(b"99", 2)).split(b"70").machine

    machine, reference, more = child(), child(), True
    slot, lessor = machine.applied_slot + 1, machine.lessor
    with (
        patch.object(deleting, "STEP_KEYS", step_keys),
        patch.object(KeyRange, "has", autospec=True, side_effect=KeyRange.has) as examined,
    ):
        while more:
            before = examined.call_count, lessor.locks.held, len(lessor.leases)
            more = machine.advance(slot, b"")
            assert max(examined.call_count - before[0], before[1] - lessor.locks.held) <= 10
            assert before[2] - len(lessor.leases) <= 10
    assert machine.apply(slot, b"") == reference.apply(slot, b"")
    assert (lessor.locks.held, lessor.locks.waiting, len(lessor.leases)) == (30, 30, 31)
    with patch.object(locks, "_encoded", side_effect=AssertionError("the steps have encoded the records")):
        assert machine.begin_flush() == reference.begin_flush()


def test_a_flush_encodes_only_the_latest_locks(monkeypatch):
    def shard():
        filled = Shard()
        for command in (*acquires(NAMES), Command(release={"name": NAMES[0], "owner": 1})):
            filled.apply(command, time_ms=1)
        return filled

    expected = shard().machine.begin_flush()
    monkeypatch.setattr(locks, "UNENCODED_MAX", 10)
    machine = shard().machine
    with patch.object(locks, "_encoded", side_effect=locks._encoded) as encoded:
        assert machine.begin_flush() == expected
    assert encoded.call_count <= 11


def test_a_new_leader_finds_the_waiters_without_visiting_the_locks():
    shard = Shard(*acquires(NAMES), *acquires([b"40", b"40", b"60", b"60"], 101))
    shard.restart()
    shard.apply(Command(release={"name": b"40", "owner": 41}), Command(release={"name": b"60", "owner": 104}))
    with patch.object(locks.Lock, "queue", new_callable=PropertyMock, return_value={}) as visited:
        assert sorted(shard.machine.lessor.locks.queues()) == [(b"40", 102), (b"60", 103)]
    assert not visited.called


def test_absent_waiters_are_evicted_in_several_entries(monkeypatch):
    monkeypatch.setattr(lock_waits, "EVICTED_MAX", 40)
    waits = LockWaits(ManualClock(0.0), lambda call: Reply())
    waits.start(Shard(*acquires(NAMES), *acquires(NAMES, 101)).machine.lessor.locks, 0.0)
    entries = []
    while waits.next_eviction_at <= ABSENT_S:
        entries.append(waits.take_absent(ABSENT_S, list))
    assert list(map(len, entries)) == [40, 40, 20]
    assert sorted(release.name for entry in entries for release in entry) == NAMES
