"""Historical reads match a full copy of every revision, in whichever layer the rows are stored."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from ostraka.v1 import common_pb2
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import RangeRequest
from ostraka_server.base.values import END, Delta, Row
from ostraka_server.rules.commands.results import CompactResult, Rejected, Result
from ostraka_server.rules.machine import Machine, Rows, read
from ostraka_server.rules.machine.mvcc.cache import RowCache
from tests import audit
from tests.server.rules.machine.bases import DictBase, apply, empty, flush
from tests.server.rules.machine.commands import compact, delete, entry, put
from tests.tiers import scaled

KEYS = st.sampled_from([b"a", b"b", b"b\0", b"c", b"d", b"\xff"])
COMMANDS = st.one_of(
    st.builds(put, KEYS, st.binary(max_size=2)),
    st.builds(delete, KEYS, st.sampled_from([b"", b"c", b"e", b"\0"])),
)


def at(machine: Machine, revision: int) -> Rows:
    rows = machine.rows_at(revision)
    assert not isinstance(rows, Rejected), rows
    return rows


def all_rows(rows: Rows) -> dict[bytes, Row]:
    with rows.scan(b"\0", None, values=True) as found:
        ascending = list(found)
    with rows.scan(b"\0", None, values=True, descending=True) as found:
        assert list(found) == ascending[::-1]
    return {row.key: row for row in ascending}


class FullCopies(RuleBasedStateMachine):
    """Checks every historical read against a copy of all rows that was taken after the write.

    The copies come from the machine's current state, which other tests compare with etcd's semantics. They must match
    regardless of later flushes, commits, compactions and reclamation.
    """

    @initialize(cache=st.sampled_from([0, 1 << 20]))
    def begin(self, cache: int) -> None:
        self.base = DictBase()
        self.cache = cache
        self.machine = Machine(self.base, self.base.state, cache=RowCache(cache))
        self.copies: dict[int, dict[bytes, Row]] = {1: {}}
        self.log: list[bytes] = []
        self.delta: Delta | None = None
        self.committed = True

    def teardown(self) -> None:
        if self.delta is None:
            assert audit.machine_differences(self.machine) == []

    def _apply(self, command: Command) -> Result:
        self.log.append(entry(command))
        (result,) = apply(self.machine, self.log[-1])
        return result

    @rule(commands=st.lists(COMMANDS, min_size=1, max_size=4))
    def write(self, commands: list[Command]) -> None:
        for command in commands:
            self._apply(command)
            self.copies[self.machine.revision] = all_rows(self.machine.rows)

    @precondition(lambda self: self.delta is None)
    @rule()
    def begin_flush(self) -> None:
        self.delta = self.machine.begin_flush()
        self.committed = False

    @precondition(lambda self: self.delta is not None)
    @rule()
    def commit(self) -> None:
        """Write the delta. This rule may run twice, because a write with an unknown outcome is repeated."""
        assert self.delta is not None
        self.base.write(self.delta)
        self.committed = True

    @precondition(lambda self: self.delta is not None and self.committed)
    @rule()
    def end_flush(self) -> None:
        self.machine.end_flush()
        self.delta = None

    @rule()
    def restart(self) -> None:
        """Restart from the checkpoint and replay the later entries, checking the history during the replay."""
        self.machine = Machine(self.base, self.base.state, cache=RowCache(self.cache))
        self.delta = None
        for slot in range(self.machine.applied_slot + 1, len(self.log) + 1):
            self._check(self.machine.compact_revision or 1)
            self.machine.apply(slot, self.log[slot - 1])

    def _check(self, revision: int) -> None:
        if revision <= self.machine.revision:
            assert all_rows(at(self.machine, revision)) == self.copies[revision]

    @rule(revision=st.integers(1, 30))  # The gateway rejects 0, with which a leader discards changes.
    def compact(self, revision: int) -> None:
        before, current = self.machine.compact_revision, self.machine.revision
        result = self._apply(compact(revision))
        if before < revision <= current:
            assert result == CompactResult(current)
        else:
            assert isinstance(result, Rejected)
            assert result.reason == (common_pb2.COMPACTED if revision <= before else common_pb2.FUTURE_REVISION)

    @rule()
    def reclaim(self) -> None:
        self.base.reclaim(self.machine.reclaimable_revision, 1000)

    @invariant()
    def every_revision_matches_its_copy(self) -> None:
        oldest = self.machine.compact_revision
        for revision, copy in ((each, copy) for each, copy in self.copies.items() if each >= oldest):
            rows = at(self.machine, revision)
            assert all_rows(rows) == copy
            assert {key: row for key in (b"a", b"b", b"b\0", b"zz") if (row := rows.get(key))} == {
                key: row for key, row in copy.items() if key in (b"a", b"b", b"b\0")
            }
            assert rows.count(b"b", b"d") == sum(b"b" <= key < b"d" for key in copy)
            with rows.scan(b"b", b"d", values=False) as found:
                assert list(found) == [row._replace(value=b"") for key, row in copy.items() if b"b" <= key < b"d"]

    @invariant()
    def other_revisions_are_rejected(self) -> None:
        for revision in (self.machine.compact_revision - 1, self.machine.revision + 1):
            if revision > 0:
                assert isinstance(self.machine.rows_at(revision), Rejected)


TestHistory = FullCopies.TestCase
TestHistory.settings = settings(max_examples=scaled(100), stateful_step_count=30, deadline=None)


def test_revision_0_means_the_current_state() -> None:
    machine = empty()
    apply(machine, entry(put(b"a", b"1"), put(b"a", b"2")))
    for revision in (0, machine.revision):
        row = at(machine, revision).get(b"a")
        assert row is not None and row.value == b"2"


@pytest.mark.parametrize("compacted", [3, 4])
def test_the_compacted_revision_itself_can_be_read(compacted: int) -> None:
    machine = empty()
    apply(machine, entry(*(put(b"a", b"%d" % number) for number in range(2, 6))))
    apply(machine, entry(compact(compacted)))
    rejected = machine.rows_at(compacted - 1)
    assert isinstance(rejected, Rejected)
    assert (rejected.reason, rejected.compact_revision) == (common_pb2.COMPACTED, compacted)
    row = at(machine, compacted).get(b"a")
    assert row is not None and row.value == b"%d" % compacted


def test_repeated_compaction_error_names_the_oldest_readable_revision() -> None:
    machine = empty()
    apply(machine, entry(put(b"a"), compact(2)))
    (rejected,) = apply(machine, entry(compact(2)))
    assert isinstance(rejected, Rejected)
    assert (rejected.reason, rejected.compact_revision) == (common_pb2.COMPACTED, 2)
    assert (
        rejected.message
        == "the history before revision 2 has already been compacted: the oldest readable revision is 2"
    )


def test_future_revision_is_rejected() -> None:
    machine = empty()
    apply(machine, entry(put(b"a")))
    rejected = machine.rows_at(3)
    assert isinstance(rejected, Rejected) and rejected.reason == common_pb2.FUTURE_REVISION


def test_compacted_versions_are_not_flushed() -> None:
    machine = empty()
    apply(machine, entry(*(put(b"a", b"%d" % number) for number in range(2, 8))))
    apply(machine, entry(compact(5)))
    delta = machine.begin_flush()
    assert delta is not None
    # The version that ended at the compaction revision stays, because a watch may begin with that revision's changes.
    assert [past[1] for past in delta.past] == [b"4", b"5", b"6"]


def test_old_versions_are_ordered_by_their_end_revision() -> None:
    machine = empty()
    apply(machine, entry(put(b"b"), put(b"a"), put(b"b"), delete(b"a", b"c"), put(b"a"), put(b"a")))
    delta = machine.begin_flush()
    assert delta is not None
    assert [(past[0], past[END]) for past in delta.past] == [(b"b", 4), (b"a", 5), (b"b", 5), (b"a", 7)]


def test_historical_page_is_unaffected_by_later_writes() -> None:
    """A scan continues page by page while other clients write."""
    base = DictBase()
    machine = Machine(base, base.state)
    apply(machine, entry(*(put(b"%04d" % number) for number in range(1000))))
    revision = machine.revision
    flush(machine, base)
    apply(machine, entry(*(put(b"%04d" % number, b"new") for number in range(1000))))
    found = read(at(machine, revision), RangeRequest(key=b"0500", range_end=b"\0", limit=10), 1 << 20)
    assert [row.value for row in found.rows] == [b""] * 10
    assert (found.rows[0].key, found.more, found.count) == (b"0500", True, 500)


def test_compaction_survives_a_restart() -> None:
    base = DictBase()
    machine = Machine(base, base.state)
    apply(machine, entry(put(b"a"), put(b"a"), compact(2)))
    flush(machine, base)
    again = Machine(base, base.state)
    assert again.compact_revision == 2
    assert again.begin_flush() is None


def test_history_that_is_readable_after_a_restart_is_not_reclaimed() -> None:
    """The compaction is applied but not yet in the checkpoint, so a restarted machine would not know of it."""
    base = DictBase()
    machine = Machine(base, base.state)
    apply(machine, entry(put(b"a", b"old"), put(b"a", b"new")))
    flush(machine, base)
    apply(machine, entry(compact(3)))
    delta = machine.begin_flush()
    assert delta is not None
    assert machine.reclaimable_revision == 0
    base.reclaim(machine.reclaimable_revision, 1000)
    row = at(Machine(base, base.state), 2).get(b"a")
    assert row is not None and row.value == b"old"
    base.write(delta)
    machine.end_flush()
    assert machine.reclaimable_revision == Machine(base, base.state).reclaimable_revision == 2
