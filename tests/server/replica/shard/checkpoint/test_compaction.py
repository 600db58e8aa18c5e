"""When history is compacted automatically, and which replica proposes the compaction."""

import asyncio
from dataclasses import dataclass

import pytest

from ostraka.v1.backup_pb2 import HoldRequest
from ostraka.v1.exchange_pb2 import Command
from ostraka_server.replica.disk.store import HistoryPart
from ostraka_server.replica.shard.checkpoint.ages import RevisionAges
from ostraka_server.replica.shard.checkpoint.compaction import CHECK_INTERVAL_S, Compactor, due, excess_through
from ostraka_server.rules.machine import Machine
from ostraka_server.wire.entry_pb2 import Entry as EntryPayload
from tests.rigs.clocks import ManualClock, StoppedWall, VirtualClock, turns, virtual_time
from tests.server.replica.shard.script import Script
from tests.server.rules.machine.bases import apply, empty
from tests.server.rules.machine.commands import compact, entry, put

NOW = StoppedWall().unix_ms()


@dataclass(frozen=True)
class Retention:
    age_ms: int = 0
    revisions: int = 0
    retain_bytes: int = 0
    discard_if_disk_low: bool = True


def grown(revisions: int, *, first_ms: int = 1000, step_ms: int = 1000, compacted: int = 0) -> Machine:
    """Return a machine with `revisions` writes, starting at revision 2, whose timestamps are `step_ms` apart."""
    machine = empty()
    for number in range(revisions):
        apply(machine, entry(put(b"a"), wall_ms=first_ms + number * step_ms))
    if compacted:
        apply(machine, entry(compact(compacted)))
    return machine


@pytest.mark.deep
@pytest.mark.parametrize(
    ("retention", "unix_ms", "expected"),
    [
        (Retention(), 1 << 50, None),  # Without a limit, nothing is compacted.
        (Retention(revisions=60), 0, 41),
        (Retention(revisions=99), 0, None),  # Compacting 1 % of the history is not worthwhile.
        (Retention(revisions=91), 0, None),
        (Retention(revisions=90), 0, 11),
        (Retention(revisions=1000), 0, None),  # The history is shorter than the limit.
        (Retention(age_ms=30_000), 100_000, 71),
        (Retention(age_ms=95_000), 100_000, None),
        (Retention(age_ms=100_000), 100_000, None),
        (Retention(age_ms=200_000), 100_000, None),  # No revision is old enough.
        (Retention(age_ms=1), 1 << 50, 101),  # The newest revision always stays readable.
        (Retention(age_ms=30_000, revisions=60), 100_000, 71),  # A revision is kept only if it is within both limits.
        (Retention(age_ms=80_000, revisions=60), 100_000, 41),
    ],
)
def test_compaction_is_due_once_enough_history_exceeds_a_limit(
    retention: Retention, unix_ms: int, expected: int | None
) -> None:
    machine = grown(100)
    assert (
        due(machine, machine.revision_at(unix_ms - retention.age_ms) if retention.age_ms else 1, retention) == expected
    )


def test_compacted_history_is_not_compacted_again() -> None:
    machine = grown(100, compacted=41)
    assert due(machine, 0, Retention(revisions=60)) is None
    for _ in range(6):
        apply(machine, entry(put(b"a")))
    assert due(machine, 0, Retention(revisions=60)) is None
    apply(machine, entry(put(b"a")))
    assert due(machine, 0, Retention(revisions=60)) == 48


def test_new_shard_has_nothing_to_compact() -> None:
    assert due(empty(), 1, Retention(age_ms=1, revisions=1)) is None


def proposed(script: Script) -> list[Command]:
    entries = [EntryPayload.FromString(each.payload) for each in script.proposed() if each.payload]
    return [Command.FromString(command) for each in entries for command in each.commands]


def filled() -> Script:
    """Return a follower with ten revisions. The tests keep five of them."""
    script = Script()
    script.led_by_2(*(entry(put(b"a"), wall_ms=NOW) for _ in range(10)))
    return script


@pytest.fixture
def without_grace_period(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a new leader compact without waiting for the holds of its predecessor."""
    monkeypatch.setattr("ostraka_server.replica.shard.checkpoint.compaction.NEW_LEADER_GRACE_S", 0.0)


@pytest.mark.usefixtures("without_grace_period")
@virtual_time
async def test_a_leader_proposes_a_compaction(clock: VirtualClock) -> None:
    script = filled()
    wakes: list[float] = []
    script.host.on_wake = lambda: wakes.append(clock.now())
    compactor = Compactor(script.group, Retention(revisions=5), clock, tuple)
    running = asyncio.create_task(compactor.run())
    await clock.sleep(CHECK_INTERVAL_S + 1)
    assert not wakes, "another replica is the leader"
    script.lead()
    await clock.sleep(CHECK_INTERVAL_S)
    script.accept()
    assert proposed(script) == [compact(6)]
    assert script.group.machine.compact_revision == 6
    assert wakes == [2 * CHECK_INTERVAL_S]
    await clock.sleep(3 * CHECK_INTERVAL_S)
    script.accept()
    assert len(proposed(script)) == 1, "there is nothing more to compact"
    running.cancel()
    await turns()


@virtual_time
async def test_undecided_compaction_times_out_before_the_next_is_proposed(clock: VirtualClock) -> None:
    script = filled()
    script.lead()
    running = asyncio.create_task(Compactor(script.group, Retention(revisions=5), clock, tuple).run())
    for _ in range(4):
        await clock.sleep(CHECK_INTERVAL_S)
        script.expire(clock.now())
    assert script.group.queued_writes <= 1
    running.cancel()
    await turns()


@pytest.mark.parametrize(
    ("after", "bytes_max", "expected"), [(0, 1000, 0), (0, 999, 10), (0, 400, 20), (0, 1, 40), (10, 400, 0)]
)
def test_history_above_its_size_limit_is_cut_to_90_percent(after: int, bytes_max: int, expected: int) -> None:
    parts = [HistoryPart(10, 600), HistoryPart(20, 100), HistoryPart(30, 200), HistoryPart(40, 100)]
    assert excess_through(parts, after, bytes_max) == expected


@pytest.mark.usefixtures("without_grace_period")
@pytest.mark.parametrize(
    ("through", "overrides_holds", "revision", "was_held"),
    [(3, False, 4, False), (8, False, 6, False), (8, True, 9, True), (99, True, 11, True)],
)
def test_a_request_of_a_low_disk_passes_a_hold_only_if_it_says_so(
    through: int, overrides_holds: bool, revision: int, was_held: bool
) -> None:
    script = filled()
    script.lead()
    script.group.holds.update(HoldRequest(hold=1, revision=6), 11)
    compactor = Compactor(script.group, Retention(), ManualClock(), tuple)
    done: list[tuple[int, bool]] = []

    for _ in range(2):
        compactor.discard(through, lambda *result: done.append(result), overrides_holds=overrides_holds)
    script.accept()

    assert proposed(script) == [compact(revision)]
    assert done == [(revision, was_held)]


@pytest.mark.parametrize(("leads", "is_enabled"), [(False, True), (True, False)])
def test_only_a_leader_whose_settings_allow_it_discards_history(leads: bool, is_enabled: bool) -> None:
    script = filled()
    if leads:
        script.lead()
    compactor = Compactor(script.group, Retention(discard_if_disk_low=is_enabled), ManualClock(), tuple)

    compactor.discard(5, lambda *result: None, overrides_holds=True)

    assert compactor.held_revision() is None
    assert script.group.queued_writes == 0


def test_history_from_before_a_restart_keeps_its_age_apart_from_a_margin() -> None:
    ages, machine = RevisionAges(30), grown(100)
    assert [ages.newest_aged(machine, now) for now in (0, 10, 30)] == [68, 78, 101]
