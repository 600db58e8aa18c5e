"""Compacted history is deleted from the store in batches, and no other work waits for more than one batch."""

import asyncio
from collections.abc import Iterator
from itertools import count
from queue import SimpleQueue

import pytest

from ostraka_server.base import runner
from ostraka_server.replica.disk.store import DamagedStore, DiskFull, VerificationInterrupted
from ostraka_server.replica.shard.checkpoint import backlog
from ostraka_server.replica.shard.checkpoint.backlog import FULL, IDLE, YIELDING
from ostraka_server.replica.shard.checkpoint.flusher import Flusher
from ostraka_server.replica.shard.checkpoint.reclaimer import (
    LOW_TRIM_INTERVAL_S,
    PAUSE_S,
    RETRY_S,
    SCRUB_PAUSE_S,
    TRIM_INTERVAL_S,
    NodeUpkeep,
    Reclaimer,
)
from ostraka_server.rules.machine import Machine
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.server.replica.shard.checkpoint.slow_runner import SlowRunner
from tests.server.replica.shard.script import new_group
from tests.server.rules.machine.bases import DictBase
from tests.server.rules.machine.commands import entry, put


class GarbageBase(DictBase):
    """A store with `left` batches of garbage."""

    def __init__(self) -> None:
        super().__init__()
        self.left = 3
        self.reclaims: list[int] = []
        self.sizes: list[int] = []
        self.failure: Exception | None = None
        self.slack_steps = 0
        self.is_disk_full = False
        self.trims: list[int] = []
        """For each call of `trim`, the number of batches of garbage that were left."""
        self.sweep_steps = self.scrub_steps = 0

    @property
    def is_scrubbing(self) -> bool:
        return self.scrub_steps > 0

    @property
    def is_sweeping(self) -> bool:
        return self.sweep_steps > 0

    def sweep(self, compact_revision: int, start: bytes, end: bytes, rows_max: int) -> bool:
        self.sweep_steps = max(0, self.sweep_steps - 1)
        return self.sweep_steps > 0

    def step(self) -> bool:
        self.progress = None
        if self.failure is not None:
            raise self.failure
        self.scrub_steps -= 1
        self.progress = 0.5 if self.is_scrubbing else None
        return self.is_scrubbing

    @property
    def has_slack(self) -> bool:
        return self.slack_steps > 0

    def trim(self, pages_max: int) -> bool:
        if self.failure is not None:
            raise self.failure
        self.trims.append(self.left)
        if self.is_disk_full:
            return False
        self.slack_steps -= 1
        return self.has_slack

    def reclaim(self, compact_revision: int, blocks_max: int) -> bool:
        if self.failure is not None:
            raise self.failure
        self.reclaims.append(compact_revision)
        self.sizes.append(blocks_max)
        self.left -= 1
        return self.left > 0


class ReclaimedGroup:
    """A group with its flusher and its running reclaimer."""

    def __init__(self, clock: VirtualClock, node: NodeUpkeep | None = None) -> None:
        self.base, self.runner = GarbageBase(), SlowRunner()
        self.group = new_group(base=self.base)
        self.flusher = Flusher(self.group.applier, self.base, self.runner, clock, 1.0, 10)
        self.reclaimer = Reclaimer(self.group.applier, self.flusher, self.runner, clock, node or NodeUpkeep())
        self.task = asyncio.create_task(self.reclaimer.run())

    def apply(self) -> None:
        machine = self.group.machine
        machine.apply(machine.applied_slot + 1, entry(put(b"key", b"value")))

    async def flush(self) -> None:
        self.apply()
        await self.flusher.flush()

    async def stop(self) -> None:
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)


@pytest.fixture
def compacted() -> Iterator[pytest.MonkeyPatch]:
    with pytest.MonkeyPatch.context() as patched:
        yield patched


def set_reclaimable(patched: pytest.MonkeyPatch, revision: int) -> None:
    patched.setattr(Machine, "reclaimable_revision", revision)


def test_garbage_is_reclaimed_in_paced_batches_after_a_flush(compacted: pytest.MonkeyPatch) -> None:
    @virtual_time
    async def scenario(clock: VirtualClock) -> None:
        set_reclaimable(compacted, 0)
        rig = ReclaimedGroup(clock)
        await clock.sleep(1.0)
        set_reclaimable(compacted, 7)
        await clock.sleep(1.0)
        assert rig.base.reclaims == [], "only a flush can produce new garbage"
        await rig.flush()
        await turns(20)
        assert rig.base.reclaims == [7]
        await clock.sleep(PAUSE_S * 1.5)
        assert rig.base.reclaims == [7, 7]
        await clock.sleep(1.0)
        await rig.flush()
        await clock.sleep(1.0)
        assert rig.base.reclaims == [7] * 3, "there was no garbage left"
        set_reclaimable(compacted, 8)
        await rig.flush()
        await clock.sleep(1.0)
        assert rig.base.reclaims == [7, 7, 7, 8]
        await rig.stop()

    scenario()


def test_garbage_of_an_earlier_process_is_reclaimed_at_startup(compacted: pytest.MonkeyPatch) -> None:
    @virtual_time
    async def scenario(clock: VirtualClock) -> None:
        set_reclaimable(compacted, 7)
        rig = ReclaimedGroup(clock)
        await clock.sleep(1.0)
        assert rig.base.reclaims == [7] * 3
        await rig.stop()

    scenario()


def test_nothing_is_reclaimed_without_a_compaction(compacted: pytest.MonkeyPatch) -> None:
    @virtual_time
    async def scenario(clock: VirtualClock) -> None:
        rig = ReclaimedGroup(clock)
        set_reclaimable(compacted, 0)
        await rig.flush()
        await clock.sleep(1.0)
        assert rig.base.reclaims == []
        await rig.stop()

    scenario()


def test_flush_waits_for_at_most_one_batch(compacted: pytest.MonkeyPatch) -> None:
    @virtual_time
    async def scenario(clock: VirtualClock) -> None:
        set_reclaimable(compacted, 7)
        rig = ReclaimedGroup(clock)
        rig.runner.gate.clear()
        await turns(20)
        assert rig.runner.in_flight == 1, "one batch is in flight"
        rig.apply()
        flush = asyncio.create_task(rig.flusher.flush())
        await turns(20)
        assert not flush.done() and rig.base.state.applied_slot == 0
        rig.runner.gate.set()
        await turns(20)
        assert flush.done() and rig.base.state.applied_slot == 1
        assert rig.base.reclaims == [7]
        await rig.stop()

    scenario()


def test_batches_grow_while_they_are_fast_and_shrink_when_they_are_slow(compacted: pytest.MonkeyPatch) -> None:
    @virtual_time
    async def scenario(clock: VirtualClock) -> None:
        set_reclaimable(compacted, 7)
        rig = ReclaimedGroup(clock)
        rig.base.left = 1000
        await clock.sleep(1.0)
        assert rig.base.sizes[:11] == [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 512]

        for _ in range(3):
            rig.runner.gate.clear()
            await clock.sleep(2 * IDLE.step_s)
            rig.runner.gate.set()
            await turns(20)
        assert rig.base.sizes[-4:] == [512] * 4, "a step that only waits for the thread is not slow"

        rig.base.sizes.clear()
        rig.runner.after_work = lambda: clock.sleep(2 * IDLE.step_s)
        await clock.sleep(2.0)
        assert rig.base.sizes[:12] == [512, 256, 128, 64, 32, 16, 8, 4, 2, 1, 1, 1]
        await rig.stop()

    scenario()


@virtual_time
async def test_an_interrupted_scrub_gives_up_its_turn_and_is_repeated_with_backoff(clock: VirtualClock) -> None:
    node = NodeUpkeep()
    first, second = ReclaimedGroup(clock, node), ReclaimedGroup(clock, node)
    first.base.scrub_steps = second.base.scrub_steps = 3
    first.base.failure = VerificationInterrupted("it", "it was killed")
    await clock.sleep(8.0)
    assert not second.base.is_scrubbing
    assert first.reclaimer.is_postponed

    first.base.failure = None
    await clock.sleep(6.0)
    assert first.base.scrub_steps == 3
    await clock.sleep(2.0)
    assert not first.base.is_scrubbing and first.group.has_state
    assert not first.reclaimer.is_postponed
    await first.stop()
    await second.stop()


@virtual_time
async def test_a_trim_waits_for_a_running_scrub_unless_the_disk_is_low(clock: VirtualClock) -> None:
    rig = ReclaimedGroup(clock)
    rig.base.scrub_steps = 1000
    await clock.sleep(1.0)
    rig.base.slack_steps = 1
    await clock.sleep(1.0)
    assert rig.base.has_slack

    rig.reclaimer.conserve_space(is_low=True)
    await clock.sleep(1.0)
    assert not rig.base.has_slack
    await rig.stop()


def test_damage_found_by_a_batch_loses_the_store(compacted: pytest.MonkeyPatch) -> None:
    @virtual_time
    async def scenario(clock: VirtualClock) -> None:
        set_reclaimable(compacted, 7)
        rig = ReclaimedGroup(clock)
        rig.base.failure = DamagedStore("it", "gone")
        await turns(20)
        assert not rig.group.has_state and not rig.task.done()
        rig.base.failure = None
        rig.flusher.flushed.set()
        await clock.sleep(1.0)
        assert rig.base.reclaims == []
        await rig.stop()

    scenario()


@virtual_time
async def test_files_are_trimmed_in_steps_after_all_garbage_is_removed(clock: VirtualClock) -> None:
    with pytest.MonkeyPatch.context() as patched:
        set_reclaimable(patched, 7)
        rig = ReclaimedGroup(clock)
        rig.base.slack_steps = 4
        await clock.sleep(2.5 * PAUSE_S)
        assert rig.base.trims == [0]
        await clock.sleep(1.0)
        assert rig.base.trims == [0] * 4
        await rig.stop()


@virtual_time
async def test_a_trim_that_is_postponed_happens_without_another_flush(clock: VirtualClock) -> None:
    rig = ReclaimedGroup(clock)
    for _ in range(10):
        rig.base.slack_steps = 1
        await rig.flush()
        await clock.sleep(TRIM_INTERVAL_S / 20)
    assert len(rig.base.trims) == 1
    await clock.sleep(TRIM_INTERVAL_S)
    assert len(rig.base.trims) == 2 and not rig.base.has_slack
    await rig.stop()


@pytest.mark.parametrize(("slack_bytes", "is_low", "trims"), [(100, False, 0), (1 << 20, False, 1), (100, True, 1)])
@virtual_time
async def test_slack_that_the_writes_will_reuse_is_trimmed_when_they_end(clock, slack_bytes, is_low, trims) -> None:
    rig = ReclaimedGroup(clock)
    rig.reclaimer.conserve_space(is_low=is_low)
    await rig.flush()
    rig.apply()
    rig.base.slack_steps, rig.base.slack_bytes = 1, slack_bytes
    rig.flusher.flushed.set()
    await clock.sleep(1.0)
    assert len(rig.base.trims) == trims
    await rig.flusher.flush()
    await clock.sleep(TRIM_INTERVAL_S)
    assert not rig.base.has_slack
    await rig.stop()


@pytest.mark.parametrize(("recent_peak_bytes", "trims"), [(1100, 0), (1000, 1)])
@virtual_time
async def test_slack_beyond_the_recent_peak_is_trimmed_under_steady_writes(
    clock, monkeypatch, recent_peak_bytes, trims
) -> None:
    monkeypatch.setattr(backlog, "ALLOWED_BYTES_MIN", 1)
    rig = ReclaimedGroup(clock)
    rig.base.used_bytes = recent_peak_bytes
    await clock.sleep(1.0)
    rig.apply()
    rig.flusher.flushed_bytes = 1 << 20
    rig.base.used_bytes, rig.base.slack_steps, rig.base.slack_bytes = 1000, 1, 200
    rig.flusher.flushed.set()
    await clock.sleep(1.0)
    assert len(rig.base.trims) == trims
    await rig.stop()


@pytest.mark.parametrize(("garbage_bytes", "trims"), [(0, 0), (8 << 20, 1)])
@virtual_time
async def test_a_large_wal_is_truncated_under_pressure_before_a_trim_is_due(
    clock, monkeypatch, garbage_bytes, trims
) -> None:
    set_reclaimable(monkeypatch, 7)
    rig = ReclaimedGroup(clock)

    def reclaim_beside_a_flush(revision, blocks):
        rig.base.used_bytes = rig.base.wal_bytes = 8 << 20
        rig.base.size_bytes = garbage_bytes
        rig.base.reclaim = lambda revision, blocks: False
        return True

    rig.base.reclaim = reclaim_beside_a_flush
    await clock.sleep(1.0)
    assert len(rig.base.trims) == trims
    await rig.stop()


@pytest.mark.parametrize(("is_written", "is_low", "yields"), [(True, False, True), (True, True, False), (False,) * 3])
@virtual_time
async def test_upkeep_takes_short_steps_and_long_pauses_only_beside_writes(
    clock, monkeypatch, is_written, is_low, yields
) -> None:
    step_cpu_s = 2 * YIELDING.step_cpu_s
    monkeypatch.setattr(runner._this_thread, "jobs", SimpleQueue())
    monkeypatch.setattr(runner, "thread_cpu_seconds", count(0.0, step_cpu_s).__next__)
    set_reclaimable(monkeypatch, 7)
    rig = ReclaimedGroup(clock)
    rig.base.left = 1000
    rig.reclaimer.conserve_space(is_low=is_low)
    if is_written:
        rig.apply()
    await clock.sleep(4.5 * step_cpu_s / YIELDING.core_share)
    assert (len(rig.base.sizes) <= 6, max(rig.base.sizes) == 1) == (yields, yields)
    await rig.stop()


@virtual_time
async def test_a_blocked_trim_is_retried_after_the_short_interval(clock: VirtualClock) -> None:
    rig = ReclaimedGroup(clock)
    rig.base.slack_steps, rig.base.is_disk_full = 1, True
    await clock.sleep(1.5 * LOW_TRIM_INTERVAL_S)
    assert len(rig.base.trims) == 2
    rig.base.is_disk_full = False
    await clock.sleep(LOW_TRIM_INTERVAL_S)
    assert not rig.base.has_slack
    await rig.stop()


@virtual_time
async def test_a_store_that_replaces_another_is_reclaimed_without_a_flush(clock: VirtualClock) -> None:
    with pytest.MonkeyPatch.context() as patched:
        set_reclaimable(patched, 7)
        rig, installed = ReclaimedGroup(clock), GarbageBase()
        installed.slack_steps = 1
        await clock.sleep(1.0)
        async with rig.flusher.idle():
            rig.flusher.store = installed
        await clock.sleep(1.0)
        assert installed.left == 0 and not installed.has_slack
        await rig.stop()


@virtual_time
async def test_a_store_that_is_being_copied_for_a_split_is_not_trimmed(clock: VirtualClock) -> None:
    rig = ReclaimedGroup(clock)
    async with rig.flusher.frozen_at_split():
        rig.base.slack_steps = 1
        await clock.sleep(2 * TRIM_INTERVAL_S)
        assert rig.base.trims == []
    await rig.flush()
    await clock.sleep(1.0)
    assert not rig.base.has_slack
    await rig.stop()


@virtual_time
async def test_damage_that_a_trim_finds_loses_the_store_and_not_the_node(clock: VirtualClock) -> None:
    rig = ReclaimedGroup(clock)
    rig.base.slack_steps, rig.base.failure = 1, DamagedStore("it", "gone")
    await clock.sleep(2 * TRIM_INTERVAL_S)
    assert not rig.group.has_state and not rig.task.done()
    await rig.stop()


@virtual_time
async def test_a_sweep_is_reconsidered_after_a_flush_and_when_the_disk_becomes_full(clock: VirtualClock) -> None:
    with pytest.MonkeyPatch.context() as patched:
        set_reclaimable(patched, 7)
        rig = ReclaimedGroup(clock)
        await clock.sleep(1.0)
        rig.base.sweep_steps = 3
        await rig.flush()
        await clock.sleep(1.0)
        assert rig.base.sweep_steps == 0
        rig.base.sweep_steps = 3
        rig.reclaimer.conserve_space(is_low=True)
        await clock.sleep(1.0)
        assert rig.base.sweep_steps == 0
        await rig.stop()


@pytest.mark.parametrize("ending", ["finishes", "is closed", "is damaged"])
@virtual_time
async def test_the_replicas_of_a_node_are_scrubbed_one_at_a_time(clock: VirtualClock, ending: str) -> None:
    node = NodeUpkeep()
    first, second = ReclaimedGroup(clock, node), ReclaimedGroup(clock, node)
    first.base.scrub_steps = second.base.scrub_steps = 8
    await clock.sleep(4.5 * SCRUB_PAUSE_S)
    assert (first.base.scrub_steps, second.base.scrub_steps) == (3, 8)
    if ending == "is closed":
        await first.stop()
    elif ending == "is damaged":
        first.base.failure = DamagedStore("it", "gone")
    await clock.sleep(1.0)
    assert not second.base.is_scrubbing and not node.scrubs
    await first.stop()
    await second.stop()


@virtual_time
async def test_a_step_that_finds_no_space_is_retried_and_does_not_stop_the_node(clock: VirtualClock) -> None:
    rig = ReclaimedGroup(clock)
    rig.base.slack_steps, rig.base.failure = 3, DiskFull("no space")
    await clock.sleep(2.5 * RETRY_S)
    assert rig.reclaimer.is_postponed and not rig.task.done() and rig.group.has_state
    rig.base.failure = None
    await clock.sleep(RETRY_S)
    assert not rig.base.has_slack and not rig.reclaimer.is_postponed
    await rig.stop()


@virtual_time
async def test_a_low_disk_is_trimmed_before_a_long_sweep_has_ended(clock: VirtualClock) -> None:
    with pytest.MonkeyPatch.context() as patched:
        set_reclaimable(patched, 7)
        rig = ReclaimedGroup(clock)
        rig.base.sweep_steps = 1000
        rig.base.slack_steps = 2
        await clock.sleep(1.0)
        assert rig.base.has_slack

        rig.reclaimer.conserve_space(is_low=True)
        await clock.sleep(1.0)
        assert rig.base.sweep_steps > 0
        assert not rig.base.has_slack
        await rig.stop()


@virtual_time
async def test_sweeps_that_are_always_due_keep_no_trim_or_scrub_waiting(clock: VirtualClock, monkeypatch) -> None:
    set_reclaimable(monkeypatch, 7)
    rig = ReclaimedGroup(clock)

    def sweep(*arguments: object) -> bool:
        rig.base.sweep_steps = (rig.base.sweep_steps - 1) % 10
        return True

    monkeypatch.setattr(rig.base, "sweep", sweep)
    rig.base.slack_steps = rig.base.scrub_steps = 3
    await clock.sleep(1.0)
    assert not rig.base.has_slack and not rig.base.is_scrubbing
    await rig.stop()


@virtual_time
async def test_a_low_disk_starts_with_large_steps_unless_one_has_found_no_space(clock: VirtualClock) -> None:
    with pytest.MonkeyPatch.context() as patched:
        set_reclaimable(patched, 7)
        rig = ReclaimedGroup(clock)
        rig.base.failure = DiskFull("no space")
        rig.reclaimer.conserve_space(is_low=True)
        await clock.sleep(1.0)
        rig.base.failure = None
        await clock.sleep(RETRY_S + 1)
        assert rig.base.sizes[:2] == [1, FULL.blocks_min]
        await rig.stop()
