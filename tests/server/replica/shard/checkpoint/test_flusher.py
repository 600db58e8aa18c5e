"""The write-behind flusher: when it writes, what delays it, and how it handles failures."""

import asyncio
from queue import SimpleQueue

import pytest

from ostraka_server.base import runner
from ostraka_server.base.levels import HIGHEST
from ostraka_server.base.values import Ballot, Delta, Entry
from ostraka_server.replica.disk.store import DamagedStore
from ostraka_server.replica.shard import budgets
from ostraka_server.replica.shard.checkpoint.flush_policy import BYTES_MIN
from ostraka_server.replica.shard.checkpoint.flusher import Flusher
from tests.rigs.clocks import VirtualClock, turns, virtual_time
from tests.server.replica.shard.checkpoint.slow_runner import SlowRunner
from tests.server.replica.shard.script import new_group
from tests.server.rules.machine.bases import DictBase
from tests.server.rules.machine.commands import entry, put

INTERVAL_S = 0.2
URGENT = 10


class CountingBase(DictBase):
    """A `DictBase` that records its writes, and fails on demand."""

    def __init__(self) -> None:
        super().__init__()
        self.written: list[int] = []
        self.failure: Exception | None = None

    def write(self, delta: Delta) -> None:
        if self.failure is not None:
            raise self.failure
        super().write(delta)
        self.written.append(delta.state.applied_slot)


class FlushedGroup:
    """A state machine with its running flusher."""

    def __init__(self, clock: VirtualClock, unflushed_max: int = 1000, level: int = HIGHEST) -> None:
        self.base, self.runner = CountingBase(), SlowRunner()
        self.base.state = self.base.state._replace(level=level)
        self.group = new_group(base=self.base, unflushed_max=unflushed_max)
        self.flusher = Flusher(self.group.applier, self.base, self.runner, clock, INTERVAL_S, URGENT)
        self.task = asyncio.create_task(self.flusher.run())

    def apply(self, entries: int, value: bytes = b"") -> None:
        machine = self.group.machine
        for _ in range(entries):
            machine.apply(machine.applied_slot + 1, entry(put(b"%d" % machine.applied_slot, value)))
        self.flusher.on_applied()

    async def stop(self) -> None:
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)


@virtual_time
async def test_applied_entries_are_written_after_the_interval_in_one_transaction(clock: VirtualClock) -> None:
    rig = FlushedGroup(clock)
    rig.apply(3)
    await clock.sleep(0.1)
    rig.apply(2)
    assert rig.base.written == []
    await clock.sleep(0.11)
    assert rig.base.written == [5]
    assert rig.group.machine.unflushed_entries == 0
    await rig.stop()


@virtual_time
async def test_entries_that_wait_for_the_store_are_applied_right_after_a_flush(clock: VirtualClock) -> None:
    rig = FlushedGroup(clock, unflushed_max=URGENT)
    machine = rig.group.machine
    rig.group.applier.apply(Entry(slot, Ballot(1, 1, 1), entry(put(b"k"))) for slot in range(1, URGENT + 4))
    assert machine.applied_slot == URGENT
    rig.flusher.on_applied()
    await turns(20)
    assert machine.applied_slot == URGENT + 3
    await rig.stop()


@virtual_time
async def test_many_entries_are_flushed_immediately(clock: VirtualClock) -> None:
    rig = FlushedGroup(clock)
    rig.apply(URGENT)
    await turns(20)
    assert rig.base.written == [URGENT]
    await rig.stop()


@virtual_time
async def test_many_bytes_are_flushed_immediately(clock: VirtualClock) -> None:
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(budgets, "UNFLUSHED_BYTES_MAX", 4000)
        rig = FlushedGroup(clock)
        rig.apply(1, bytes(2000))
        await turns(20)
        assert rig.base.written == [1]
        await rig.stop()


@virtual_time
async def test_a_few_megabytes_start_a_flush_that_is_still_paced(clock: VirtualClock, paced: list[bool]) -> None:
    rig = FlushedGroup(clock)
    rig.apply(1, bytes(BYTES_MIN // 2))
    await turns(20)
    rig.apply(1, bytes(BYTES_MIN // 2))
    await turns(20)
    assert (rig.base.written, paced) == ([2], [True])
    await rig.stop()


@virtual_time
async def test_raised_feature_level_is_flushed_immediately(clock: VirtualClock) -> None:
    """Releases that do not support the level must reject the store."""
    rig = FlushedGroup(clock, level=HIGHEST - 1)
    machine = rig.group.machine
    machine.apply(1, entry())
    rig.flusher.on_applied()
    await turns(20)
    assert (rig.base.written, rig.base.level) == ([1], HIGHEST)
    rig.apply(1)
    await turns(20)
    assert rig.base.written == [1]
    await rig.stop()


@virtual_time
async def test_idle_machine_is_not_flushed(clock: VirtualClock) -> None:
    rig = FlushedGroup(clock)
    rig.apply(1)
    await clock.sleep(100.0)
    assert rig.base.written == [1]
    rig.flusher.on_applied()
    await clock.sleep(100.0)
    assert rig.base.written == [1]
    await rig.stop()


@virtual_time
async def test_entries_applied_during_a_flush_are_in_the_next_one(clock: VirtualClock) -> None:
    rig = FlushedGroup(clock)
    rig.runner.gate.clear()
    rig.apply(URGENT)
    await turns(20)
    rig.apply(3)
    rig.runner.gate.set()
    await clock.sleep(1.1 * INTERVAL_S)
    assert rig.base.written == [URGENT, URGENT + 3]
    await rig.stop()


@virtual_time
async def test_failed_write_stops_the_flusher_and_is_not_retried(clock: VirtualClock) -> None:
    rig = FlushedGroup(clock)
    rig.base.failure = OSError("full")
    rig.apply(URGENT)
    await turns(20)
    with pytest.raises(OSError, match="full"):
        rig.task.result()
    assert rig.group.machine.unflushed_entries == URGENT


@virtual_time
async def test_damaged_store_is_not_written_even_with_a_backlog(clock: VirtualClock) -> None:
    """Nothing can be written until a snapshot replaces the store, and the event loop must keep running meanwhile."""
    rig = FlushedGroup(clock)
    rig.base.failure = DamagedStore("group 1", "a row")
    rig.apply(URGENT)
    await turns(20)
    assert not rig.group.has_state and rig.group.stats.damaged_stores == 1
    assert not rig.task.done()
    await rig.stop()


@virtual_time
async def test_final_flush_succeeds_after_a_cancelled_one(clock: VirtualClock) -> None:
    rig = FlushedGroup(clock)
    rig.runner.gate.clear()
    rig.apply(URGENT)
    await turns(20)
    assert rig.runner.in_flight == 1
    await rig.stop()
    rig.apply(2)
    rig.runner.gate.set()
    await rig.flusher.flush()
    assert rig.base.state.applied_slot == URGENT + 2
    assert rig.group.machine.unflushed_entries == 0


@virtual_time
async def test_flush_after_a_cancelled_one_leaves_nothing_unflushed(clock: VirtualClock) -> None:
    rig = FlushedGroup(clock)
    rig.runner.gate.clear()
    rig.apply(URGENT)
    await turns(20)
    await rig.stop()
    rig.runner.gate.set()
    await rig.flusher.flush()
    assert rig.group.machine.unflushed_entries == 0
    assert len(rig.base.rows) == URGENT


@virtual_time
async def test_entries_being_written_do_not_trigger_another_flush(clock: VirtualClock) -> None:
    rig = FlushedGroup(clock)
    rig.runner.gate.clear()
    rig.apply(URGENT)
    await turns()
    rig.apply(1)
    rig.runner.gate.set()
    await turns()
    assert rig.base.written == [URGENT]
    rig.runner.gate.clear()
    rig.apply(URGENT)
    await turns()
    rig.apply(URGENT)
    rig.runner.gate.set()
    await turns()
    assert rig.base.written == [URGENT, 2 * URGENT + 1, 3 * URGENT + 1], "a new backlog does trigger a flush"
    await rig.stop()


@pytest.mark.parametrize(
    ("sizes", "urgent"),
    [((10, 10, 11), []), ((10, 11, 12), [12]), ((2, 17, 18), [18]), ((2, 17, 30), [17, 30]), ((32,), [32])],
)
def test_largest_of_the_groups_that_share_the_memory_is_flushed_first(sizes, urgent) -> None:
    part = budgets.UNFLUSHED_BYTES_MAX // 64
    shared = budgets.MemoryBudget(lambda: len(sizes), lambda: [size * part for size in sizes])
    assert [size for size in sizes if shared.is_urgent(size * part)] == urgent


@pytest.fixture
def paced(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Record for each write to the store whether it would pause in a worker thread."""
    found: list[bool] = []
    write = CountingBase.write

    def recorded(base: CountingBase, delta: Delta) -> None:
        found.append(runner.is_paced())
        write(base, delta)

    monkeypatch.setattr(runner._this_thread, "jobs", SimpleQueue())
    monkeypatch.setattr(CountingBase, "write", recorded)
    return found


async def replace_store(rig: FlushedGroup) -> None:
    async with rig.flusher.idle():
        pass


DURING_A_FLUSH = {
    "a few entries": (lambda rig: rig.apply(2), True),
    "many entries": (lambda rig: rig.apply(3), False),
    "many bytes": (lambda rig: rig.apply(1, bytes(50_000)), False),
    "hurry": (lambda rig: rig.flusher.hurry(), False),
    "flush": (lambda rig: asyncio.create_task(rig.flusher.flush()), False),
    "snapshot": (lambda rig: asyncio.create_task(replace_store(rig)), False),
}


@pytest.mark.parametrize("event", DURING_A_FLUSH)
def test_a_background_flush_is_paced_until_something_needs_it(
    paced: list[bool], monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    monkeypatch.setattr(budgets, "UNFLUSHED_BYTES_MAX", 100_000)
    happen, stays_paced = DURING_A_FLUSH[event]

    @virtual_time
    async def scenario(clock: VirtualClock) -> None:
        rig = FlushedGroup(clock)
        rig.runner.gate.clear()
        rig.apply(URGENT)
        await turns(20)
        happen(rig)
        await turns(20)
        rig.runner.gate.set()
        await turns(20)
        assert paced[0] is stays_paced
        await rig.stop()

    scenario()


def test_only_the_hurried_flush_runs_at_full_speed(paced: list[bool]) -> None:
    @virtual_time
    async def scenario(clock: VirtualClock) -> None:
        rig = FlushedGroup(clock)
        rig.apply(1)
        rig.flusher.hurry()
        await turns(20)
        rig.apply(1)
        await clock.sleep(2 * INTERVAL_S)
        assert paced == [False, True]
        await rig.stop()

    scenario()
