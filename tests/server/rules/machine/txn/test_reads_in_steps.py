"""A transaction's reads pause according to their real work, while its result depends only on the logical state."""

import pytest

from ostraka.v1.common_pb2 import FUTURE_REVISION, TOO_LARGE
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import Compare, GetRequest, RangeRequest
from ostraka_server.base.levels import HIGHEST, Level
from ostraka_server.replica.disk.store import past
from ostraka_server.replica.shard.reads.local_reads import TransactionRead
from ostraka_server.rules.machine import ScanBudget
from ostraka_server.rules.machine.mvcc import deleting
from ostraka_server.rules.machine.mvcc.stepwise import finish
from ostraka_server.rules.machine.txn import evaluation, reading
from ostraka_server.wire.entry_pb2 import Entry
from tests.server.replica.shard.calls import RecordedCall
from tests.server.replica.shard.script import REPLIES
from tests.server.rules.machine.commands import compact, delete, put, txn
from tests.server.rules.machine.mvcc.change_model import grant, large_replica, numbered
from tests.server.rules.machine.mvcc.meter import KEYS, Meter
from tests.server.rules.machine.txn.staging import leased

ALL = {"key": b"0", "range_end": b"1"}
COUNT = Command(range=RangeRequest(**ALL, count_only=True))
FILLED = KEYS + 1


@pytest.fixture(autouse=True)
def short_steps(monkeypatch):
    monkeypatch.setattr(reading, "STEP_ROWS", 10)


def filled(level=HIGHEST):
    replica = large_replica(level)
    replica.put_all(numbered(KEYS))
    replica.flush()
    return replica


@pytest.mark.deep
@pytest.mark.parametrize("level", [Level.LEASES, Level.WATCHES, HIGHEST])
@pytest.mark.parametrize("is_flushed", [False, True])
def test_each_step_of_a_transaction_is_short(monkeypatch, level, is_flushed):
    replica = filled(level)
    replica.apply(delete(b"000001", b"002999"))
    if is_flushed:
        replica.flush()
    machine, meter = replica.machine, Meter(replica, monkeypatch)
    nested = txn(Compare(**ALL, operator=Compare.EQUAL, unchanged_since=FILLED))
    old = Command(range=RangeRequest(**ALL, revision=FILLED, limit=2))
    command = txn(Compare(**ALL, operator=Compare.GREATER, version=0), then=[put(b"0"), nested, COUNT, old])
    payload = Entry(format=level, commands=[command.SerializeToString()]).SerializeToString()
    while machine.advance(machine.applied_slot + 1, payload):
        meter.end_step()
    meter.end_step()
    (result,) = machine.apply(machine.applied_slot + 1, payload)
    _, unchanged, counted, page = result.results
    assert (unchanged.succeeded, counted.found.count, page.found.count) == (False, 3, KEYS)
    assert meter.most["instructions"] <= 8000 and meter.most["blocks"] <= 4 and meter.most["changes"] <= 400


@pytest.mark.deep
@pytest.mark.parametrize("level", [Level.WATCHES, HIGHEST])
@pytest.mark.parametrize("is_flushed", [False, True])
def test_the_limit_counts_only_the_keys_that_exist(monkeypatch, level, is_flushed):
    monkeypatch.setattr(evaluation, "TXN_ROWS_MAX", 2)
    replica = filled(level)
    replica.apply(delete(b"000128", b"1"))
    if is_flushed:
        replica.flush()
    assert replica.apply(txn(then=[COUNT, put(b"000128")]))[0].results[0].found.count == 128
    assert replica.apply(txn(then=[COUNT, put(b"a")]))[0].reason == TOO_LARGE


@pytest.mark.deep
def test_a_delete_skips_unflushed_tombstones_in_steps(monkeypatch):
    replica = filled()
    for first in range(0, KEYS - 500, 500):
        replica.apply(delete(b"%06d" % first, b"%06d" % (first + 500)))
    monkeypatch.setattr(deleting, "STEP_KEYS", 50)
    machine, meter = replica.machine, Meter(replica, monkeypatch)
    payload = Entry(format=HIGHEST, commands=[delete(b"0", b"1").SerializeToString()]).SerializeToString()
    while machine.advance(machine.applied_slot + 1, payload):
        meter.end_step()
    assert machine.apply(machine.applied_slot + 1, payload)[0].deleted == 500
    assert 0 < meter.most["changes"] <= 400


@pytest.mark.deep
def test_a_read_only_transaction_sees_the_state_of_its_first_step():
    replica = filled()
    operations = [COUNT, Command(get=GetRequest(key=b"002999")), COUNT]
    steps = replica.machine.read_transaction_in_steps(txn(then=operations).txn)
    future = replica.machine.read_transaction_in_steps(
        txn(then=[COUNT, Command(get={"key": b"a", "revision": FILLED + 1})]).txn
    )
    next(steps), next(future)
    replica.apply(delete(b"002000", b"1"))
    replica.flush()
    first, last_key, second = finish(steps).results
    assert (first.found.count, last_key.found.mod_revision, second.found.count) == (KEYS, FILLED, KEYS)
    assert finish(future).reason == FUTURE_REVISION


def leased_and_locked(level):
    """Return a filled replica whose last key has a lease and in which a lock is held, and compares that test both."""
    replica = filled(level)
    acquire = Command(acquire={"name": b"lock", "owner": 8, "ttl_ms": 1000})
    replica.apply(grant(7), leased(b"002999", 7), acquire, time_ms=1)
    return replica, [
        Compare(**ALL, operator=Compare.GREATER, version=0),
        Compare(key=b"002999", range_end=b"1", operator=Compare.EQUAL, lease=7),
        Compare(key=b"002999", operator=Compare.EQUAL, signed_lease=7),
        Compare(key=b"lock", operator=Compare.GREATER, held=0),
    ]


@pytest.mark.deep
@pytest.mark.parametrize("level", [Level.WATCHES, HIGHEST])
@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_read_only_transaction_compares_the_leases_and_locks_of_its_first_step(level, is_flushed):
    replica, compares = leased_and_locked(level)
    steps = replica.machine.read_transaction_in_steps(txn(compares[0], then=[txn(*compares)]).txn)
    next(steps)
    replica.apply(put(b"002999"), Command(release={"name": b"lock", "owner": 8}))
    if is_flushed:
        replica.flush()
    assert finish(steps).results[0].succeeded
    assert not any(replica.machine.read_transaction(txn(each).txn).succeeded for each in compares[1:])


@pytest.mark.deep
def test_leases_are_compared_in_one_step_while_old_versions_do_not_keep_them():
    replica, compares = leased_and_locked(Level.LEASES)
    with pytest.raises(StopIteration):
        next(replica.machine.read_transaction_in_steps(txn(*compares[:2]).txn))
    next(replica.machine.read_transaction_in_steps(txn(compares[0], compares[3]).txn))


@pytest.mark.deep
def test_compares_of_long_values_pause_and_those_of_short_values_do_not():
    replica = filled()
    replica.put_all([b"long"], bytes(50_000))
    for key, pauses in (b"long", 19), (b"000001", 0):
        compares = [Compare(key=key, operator=Compare.GREATER, version=0)] * 20
        assert len(list(replica.machine.read_transaction_in_steps(txn(*compares).txn))) == pauses


@pytest.mark.deep
@pytest.mark.parametrize("level", [Level.WATCHES, HIGHEST])
@pytest.mark.parametrize("is_empty", [False, True])
def test_a_restore_skips_deleted_keys_in_steps(monkeypatch, level, is_empty):
    replica = filled(level)
    replica.apply(delete(b"0", b"1" if is_empty else b"002999"))
    machine, meter = replica.machine, Meter(replica, monkeypatch)
    read = TransactionRead(RecordedCall(Command(restore_state={"key": b"a"})), REPLIES)
    while (reply := read.step(machine, ScanBudget(0), as_of=0.0, ballot_round=1)) is None:
        meter.end_step()
    begin = Command(restore_begin={"key": b"a", "run": 1, "backup": "file"})
    payload = Entry(format=level, commands=[begin.SerializeToString()]).SerializeToString()
    while machine.advance(machine.applied_slot + 1, payload):
        meter.end_step()
    machine.apply(machine.applied_slot + 1, payload)
    meter.end_step()
    assert reply.restore.empty == machine.restore.is_closed == is_empty
    assert 0 < meter.most["changes"] <= 400


@pytest.mark.deep
def test_the_value_of_a_deleted_key_is_found_without_searching_earlier_runs(monkeypatch):
    monkeypatch.setattr(past, "MERGED_ROWS_MAX", 1)
    replica = filled()
    for _ in range(20):
        replica.put_all([b"hot"] * 2)
        replica.flush()
    replica.apply(delete(b"0", b"1"))
    for _ in range(2):  # The store then has the delete, but the overlay has not been dropped yet.
        replica.flush_step()
    meter = Meter(replica, monkeypatch)
    assert replica.machine.rows_at(FILLED).get(b"002999").mod_revision == FILLED
    meter.end_step()
    assert meter.most["blocks"] == 1


@pytest.mark.deep
def test_a_read_only_transaction_starts_again_after_a_compaction():
    replica = filled()
    read = TransactionRead(RecordedCall(txn(then=[COUNT])), REPLIES)
    assert read.step(replica.machine, ScanBudget(0), as_of=0.0, ballot_round=1) is None
    replica.apply(put(b"0"), compact(FILLED + 1))
    while (reply := read.step(replica.machine, ScanBudget(0), as_of=0.0, ballot_round=1)) is None:
        pass
    assert (reply.txn.header.revision, reply.txn.responses[0].range.count) == (FILLED + 1, KEYS + 1)
