"""Ranges that are scanned in one step per iteration: their results under concurrent writes, and their scheduling."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import pytest

from ostraka.v1.common_pb2 import BOUNDED, LINEARIZABLE, SERIALIZABLE, Reason
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import BY_MOD_REVISION, BY_VALUE, DESCENDING, RangeRequest
from ostraka_server.base.values import EMPTY_STATE, Row
from ostraka_server.replica.calls import errors
from ostraka_server.replica.disk.store import DamagedStore
from ostraka_server.replica.shard.reads.local_reads import PAGES_MAX
from ostraka_server.rules.machine import Machine
from ostraka_server.rules.paxos import messages as m
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.server.replica.shard.calls import RecordedCall, local_get, put
from tests.server.replica.shard.driver_rig import LEADER, DriverRig
from tests.server.replica.shard.script import Script, new_group
from tests.server.rules.machine.bases import DictBase, flush
from tests.server.rules.machine.commands import compact, delete
from tests.server.rules.machine.commands import entry as entry_of

KEYS = 100
STEP_ROWS = 10
FILL = entry_of(*(put(b"k%03d" % number, b"old") for number in range(KEYS)))
REVISION = KEYS + 1


def filled(base: DictBase | None = None) -> Script:
    """Return a follower with `KEYS` keys."""
    script = Script(new_group(step_rows=STEP_ROWS, base=base, now=lambda: script.now))
    script.led_by_2(FILL)
    return script


def sorted_range(key: bytes = b"k", **fields: Any) -> Command:
    usual = {"strength": SERIALIZABLE, "sort_target": BY_MOD_REVISION}
    return Command(range=RangeRequest(key=key, range_end=b"l", **usual | fields))


def start_read(script: Script, command: Command | None = None, deadline: float = 1e9) -> RecordedCall:
    call = RecordedCall(command or sorted_range(without_count=True, limit=5), deadline)
    script.group.calls.read_locally(call)
    return call


def run_until_done(script: Script, *calls: RecordedCall, iterations_max: int = 100) -> int:
    """Step the group until all calls have replies, and return the number of iterations."""
    for number in range(iterations_max):
        if all(call.replies for call in calls):
            return number
        script.turn()
    raise AssertionError(f"no reply in {iterations_max} iterations")


READS = {
    "sorted": sorted_range(),
    "sorted by value, without values": sorted_range(sort_target=BY_VALUE, keys_only=True),
    "the last ones first": sorted_range(sort_order=DESCENDING, limit=3),
    "filtered": sorted_range(sort_target=0, min_mod_revision=REVISION, without_count=True),
    "filtered from the end": sorted_range(sort_target=0, sort_order=DESCENDING, max_mod_revision=2, limit=1),
    "counted": sorted_range(sort_target=0, count_only=True),
}


@pytest.mark.parametrize("kind", READS)
def test_concurrent_writes_are_not_visible_to_a_scan(kind: str) -> None:
    script, undisturbed = filled(), filled()
    expected = start_read(undisturbed, READS[kind])
    run_until_done(undisturbed, expected)
    call = start_read(script, READS[kind])
    for number in range(8):
        script.turn()
        script.led_by_2(entry_of(put(b"k000", b"new"), delete(b"k05", b"k06"), put(b"k%03dx" % number)))
    run_until_done(script, call)
    found = call.reply.range
    # The round is that of the leader at the time of the reply.
    found.header.ballot_round = expected.reply.range.header.ballot_round
    assert found == expected.reply.range
    assert found.read_revision == found.header.revision == REVISION, "a watch can resume here without a gap"


def test_scan_reads_one_step_per_iteration() -> None:
    base = DictBase()
    script = filled(base)
    flush(script.group.machine, base)
    call = start_read(script)
    for _ in range(KEYS // STEP_ROWS - 2):
        before = base.rows_read
        script.turn()
        assert base.rows_read - before <= 2 * (STEP_ROWS + 2)
        assert not call.replies
        assert start_read(script, local_get(b"k001")).reply.get.kv.value == b"old", "other reads are served meanwhile"
    run_until_done(script, call)
    assert [kv.key for kv in call.reply.range.kvs] == [b"k%03d" % number for number in range(5)]


def test_page_in_key_order_is_returned_immediately() -> None:
    call = start_read(filled(), sorted_range(sort_target=0, without_count=True))
    assert len(call.reply.range.kvs) > 10


def test_compaction_restarts_a_current_read_and_rejects_a_historical_one() -> None:
    script = filled()
    present, past = start_read(script), start_read(script, sorted_range(revision=REVISION))
    for _ in range(3):
        script.turn()
    script.led_by_2(entry_of(put(b"k000", b"new"), compact(REVISION + 1)))
    run_until_done(script, present, past)
    assert past.error.detail.reason == Reason.COMPACTED
    assert present.reply.range.read_revision == present.reply.range.header.revision == REVISION + 1
    assert present.reply.range.kvs[0].key == b"k001", "k000 is now the newest key"


def test_future_revision_is_rejected() -> None:
    script = filled()
    (early, late) = (start_read(script, sorted_range(revision=revision)) for revision in (1, REVISION + 1))
    run_until_done(script, early, late)
    assert early.reply.range.count == 0
    assert late.error.detail.reason == Reason.FUTURE_REVISION


def test_cancelled_scan_does_no_further_work() -> None:
    script = filled()
    call = start_read(script)
    script.turn()
    assert script.group.pending_reads == 1
    call.respond(errors.cancelled())
    assert not script.group.calls.step_scans()
    assert script.group.pending_reads == 0


def test_a_read_ends_at_its_deadline_whether_it_has_begun_or_not() -> None:
    script = filled()
    calls = [start_read(script, deadline=5.0) for _ in range(PAGES_MAX + 3)]
    for _ in range(PAGES_MAX + 2):
        script.turn()
    assert script.group.pending_reads
    script.expire(4.9)
    assert not any(call.replies for call in calls)
    script.expire(5.0)
    assert all(call.error.detail.reason == Reason.DEADLINE and call.error.detail.surely_not_done for call in calls)
    assert not script.group.pending_reads


def test_short_reads_do_not_wait_for_long_ones() -> None:
    script = filled()
    long = [start_read(script) for _ in range(PAGES_MAX + 2)]
    for _ in range(PAGES_MAX + 2):
        script.turn()
    # These ranges have 1, 2, 3 and 4 keys.
    short = [start_read(script, sorted_range(b"k09%d" % number)) for number in range(9, 5, -1)]
    assert run_until_done(script, *short) <= 2
    assert not all(call.replies for call in long)
    run_until_done(script, *long)
    assert len({call.reply.SerializeToString() for call in long}) == 1


def test_number_of_scans_that_hold_rows_is_bounded() -> None:
    script = filled()
    calls = [start_read(script) for _ in range(3 * PAGES_MAX)]
    while not all(call.replies for call in calls):
        script.turn()
        reads = script.group.calls._local
        scans = [scan for queue in (reads._new, reads._running, reads._waiting) for _, scan in queue.items()]
        assert sum(not scan.may_block for scan in scans) <= PAGES_MAX


def test_staleness_of_a_bounded_scan_counts_from_the_state_that_it_read() -> None:
    script = filled()
    call = RecordedCall(sorted_range(strength=BOUNDED, max_staleness_ms=100, limit=1), 1e9)
    script.group.submit(call)
    script.turn()
    script.return_read_index(1)
    began = script.now
    while not call.replies:
        script.now += 0.25
        script.turn()
    assert call.reply.range.staleness_ms == (script.now - began) * 1000 > 1000


def test_a_leaders_read_is_confirmed_first() -> None:
    script = Script(new_group(step_rows=STEP_ROWS))
    script.lead()
    writes = [RecordedCall(put(b"k%02d" % number), 1e9) for number in range(50)]
    for write in writes:
        script.group.submit(write)
    script.accept()
    call = RecordedCall(sorted_range(strength=LINEARIZABLE, limit=1), 1e9)
    script.group.submit(call)
    script.turn()
    assert not call.replies
    script.acknowledge()
    assert run_until_done(script, call) >= 3
    assert call.reply.range.count == len(writes)


class DamagedBase(DictBase):
    """A store that reports damage after 25 rows have been read."""

    def _read(self, rows: Mapping[bytes, Row], keys: Iterable[bytes], *more: Any) -> Iterator[Row]:
        for row in super()._read(rows, keys, *more):
            if self.rows_read > 25:
                raise DamagedStore("store", "injected damage")
            yield row


def test_damage_reroutes_all_pending_reads() -> None:
    base = DamagedBase()
    script = filled(base)
    flush(script.group.machine, base)
    calls = [start_read(script) for _ in range(3)]
    for _ in range(10):
        script.turn()
    assert not script.group.has_state
    assert sorted(map(id, script.rerouted)) == sorted(map(id, calls))
    assert not script.group.pending_reads


def test_scan_continues_after_a_snapshot_is_installed() -> None:
    script = filled()
    call = start_read(script)
    for _ in range(3):
        script.turn()
    other = Machine(DictBase(), EMPTY_STATE)
    other.apply(1, FILL)
    other.apply(2, entry_of(put(b"k000", b"new")))
    script.group.install(other, script.now)
    run_until_done(script, call)
    assert (call.reply.range.kvs[0].value, call.reply.range.read_revision) == (b"old", REVISION)


@virtual_time
async def test_event_loop_runs_between_two_steps_of_a_scan(clock: VirtualClock) -> None:
    rig = DriverRig(clock, new_group(step_rows=STEP_ROWS))
    await rig.follow(FILL)
    await rig.hear(2, m.Heartbeat(LEADER, 1, 1))
    assert rig.group.machine.revision == REVISION
    for is_syncing in (False, True):
        if is_syncing:
            rig.runner.gate.clear()
            await rig.follow(b"")
        call = RecordedCall(sorted_range(), 1e9)
        rig.group.calls.read_locally(call)
        passed = 0
        while not call.replies:
            passed += 1
            await turns(1)
        assert passed >= KEYS // (STEP_ROWS + 1) - 1, "other tasks could run after each step"
    rig.runner.gate.set()
    await rig.stop()
