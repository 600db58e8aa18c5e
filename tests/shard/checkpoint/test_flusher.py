"""The write-behind: when it writes, what holds it up, and that a failure ends it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from queue import SimpleQueue
from typing import TypeVar

import pytest

from ostraka_server import runner
from ostraka_server.disk.store import DamagedStore
from ostraka_server.shard import budgets
from ostraka_server.shard.checkpoint.flusher import Flusher
from ostraka_server.values import Ballot, Delta, Entry
from tests.client.virtual_time import VirtualClock, turns, virtual_time
from tests.machine.bases import DictBase
from tests.machine.commands import entry, put
from tests.shard.script import new_group

T = TypeVar("T")

INTERVAL_S = 0.2
URGENT = 10


class CountingBase(DictBase):
    """Counts writes, and fails on demand."""

    def __init__(self) -> None:
        super().__init__()
        self.written: list[int] = []
        self.failure: Exception | None = None

    def write(self, delta: Delta) -> None:
        if self.failure is not None:
            raise self.failure
        super().write(delta)
        self.written.append(delta.state.applied_slot)


class SlowRunner:
    """Work is done when the gate opens; like a thread it goes on when its caller was cancelled."""

    def __init__(self) -> None:
        self.gate = asyncio.Event()
        self.gate.set()
        self.under_way = 0

    async def run(self, work: Callable[[], T]) -> T:
        return await asyncio.shield(asyncio.create_task(self._work(work)))

    async def _work(self, work: Callable[[], T]) -> T:
        self.under_way += 1
        await self.gate.wait()
        self.under_way -= 1
        return work()

    def close(self) -> None: ...


class Behind:
    """A machine that applies, and its flusher, running."""

    def __init__(self, clock: VirtualClock, unflushed_max: int = 1000) -> None:
        self.base, self.runner = CountingBase(), SlowRunner()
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
async def test_what_was_applied_is_written_an_interval_later_in_one_transaction(clock: VirtualClock) -> None:
    behind = Behind(clock)
    behind.apply(3)
    await clock.sleep(0.1)
    behind.apply(2)
    assert behind.base.written == []
    await clock.sleep(0.11)
    assert behind.base.written == [5]
    assert behind.group.machine.unflushed_entries == 0
    await behind.stop()


@virtual_time
async def test_entries_that_wait_for_the_store_are_applied_right_after_a_flush(clock: VirtualClock) -> None:
    behind = Behind(clock, unflushed_max=URGENT)
    machine = behind.group.machine
    behind.group.applier.apply(Entry(slot, Ballot(1, 1, 1), entry(put(b"k"))) for slot in range(1, URGENT + 4))
    assert machine.applied_slot == URGENT
    behind.flusher.on_applied()
    await turns(20)
    assert machine.applied_slot == URGENT + 3
    await behind.stop()


@virtual_time
async def test_much_is_written_at_once(clock: VirtualClock) -> None:
    behind = Behind(clock)
    behind.apply(URGENT)
    await turns(20)
    assert behind.base.written == [URGENT]
    await behind.stop()


@virtual_time
async def test_many_bytes_are_written_at_once(clock: VirtualClock) -> None:
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(budgets, "UNFLUSHED_BYTES_MAX", 4000)
        behind = Behind(clock)
        behind.apply(1, bytes(2000))
        await turns(20)
        assert behind.base.written == [1]
        await behind.stop()


@virtual_time
async def test_a_raise_of_the_feature_level_is_written_at_once(clock: VirtualClock) -> None:
    """Releases that do not know the level are to refuse the store."""
    behind = Behind(clock)
    machine = behind.group.machine
    machine.apply(1, entry(level=9))
    behind.flusher.on_applied()
    await turns(20)
    assert (behind.base.written, behind.base.level) == ([1], 9)
    behind.apply(1)
    await turns(20)
    assert behind.base.written == [1]
    await behind.stop()


@virtual_time
async def test_an_idle_machine_is_left_alone(clock: VirtualClock) -> None:
    behind = Behind(clock)
    behind.apply(1)
    await clock.sleep(100.0)
    assert behind.base.written == [1]
    behind.flusher.on_applied()
    await clock.sleep(100.0)
    assert behind.base.written == [1]
    await behind.stop()


@virtual_time
async def test_what_is_applied_during_a_write_is_in_the_next_one(clock: VirtualClock) -> None:
    behind = Behind(clock)
    behind.runner.gate.clear()
    behind.apply(URGENT)
    await turns(20)
    behind.apply(3)
    behind.runner.gate.set()
    await clock.sleep(1.1 * INTERVAL_S)
    assert behind.base.written == [URGENT, URGENT + 3]
    await behind.stop()


@virtual_time
async def test_a_failed_write_ends_it_and_is_not_tried_again(clock: VirtualClock) -> None:
    behind = Behind(clock)
    behind.base.failure = OSError("full")
    behind.apply(URGENT)
    await turns(20)
    with pytest.raises(OSError, match="full"):
        behind.task.result()
    assert behind.group.machine.unflushed_entries == URGENT


@virtual_time
async def test_a_damaged_store_is_left_alone_however_much_waits_for_it(clock: VirtualClock) -> None:
    """Nothing can be written until a snapshot takes its place; the loop must go on meanwhile."""
    behind = Behind(clock)
    behind.base.failure = DamagedStore("group 1", "a row")
    behind.apply(URGENT)
    await turns(20)
    assert behind.group.lost and behind.group.stats.damaged_stores == 1
    assert not behind.task.done()
    await behind.stop()


@virtual_time
async def test_the_last_flush_of_a_node_follows_one_that_was_cancelled(clock: VirtualClock) -> None:
    behind = Behind(clock)
    behind.runner.gate.clear()
    behind.apply(URGENT)
    await turns(20)
    assert behind.runner.under_way == 1
    await behind.stop()
    behind.apply(2)
    behind.runner.gate.set()
    await behind.flusher.flush()
    assert behind.base.state.applied_slot == URGENT + 2
    assert behind.group.machine.unflushed_entries == 0


@virtual_time
async def test_a_flush_that_a_cancelled_one_completed_leaves_nothing_behind(clock: VirtualClock) -> None:
    behind = Behind(clock)
    behind.runner.gate.clear()
    behind.apply(URGENT)
    await turns(20)
    await behind.stop()
    behind.runner.gate.set()
    await behind.flusher.flush()
    assert behind.group.machine.unflushed_entries == 0
    assert len(behind.base.rows) == URGENT


@virtual_time
async def test_what_is_being_written_is_no_reason_to_write_again(clock: VirtualClock) -> None:
    behind = Behind(clock)
    behind.runner.gate.clear()
    behind.apply(URGENT)
    await turns()
    behind.apply(1)
    behind.runner.gate.set()
    await turns()
    assert behind.base.written == [URGENT]
    behind.runner.gate.clear()
    behind.apply(URGENT)
    await turns()
    behind.apply(URGENT)
    behind.runner.gate.set()
    await turns()
    assert behind.base.written == [URGENT, 2 * URGENT + 1, 3 * URGENT + 1], "but what has come meanwhile is"
    await behind.stop()


@pytest.mark.parametrize(
    ("sizes", "urgent"),
    [((10, 10, 11), []), ((10, 11, 12), [12]), ((2, 17, 18), [18]), ((2, 17, 30), [17, 30]), ((32,), [32])],
)
def test_of_groups_that_share_the_memory_the_largest_is_flushed_first(sizes, urgent) -> None:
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

    monkeypatch.setattr(runner._thread, "jobs", SimpleQueue())
    monkeypatch.setattr(CountingBase, "write", recorded)
    return found


async def replace_store(behind: Behind) -> None:
    async with behind.flusher.idle():
        pass


DURING_A_FLUSH = {
    "a few entries": (lambda behind: behind.apply(2), True),
    "many entries": (lambda behind: behind.apply(3), False),
    "many bytes": (lambda behind: behind.apply(1, bytes(50_000)), False),
    "hurry": (lambda behind: behind.flusher.hurry(), False),
    "flush": (lambda behind: asyncio.create_task(behind.flusher.flush()), False),
    "snapshot": (lambda behind: asyncio.create_task(replace_store(behind)), False),
}


@pytest.mark.parametrize("event", DURING_A_FLUSH)
def test_a_background_flush_is_paced_until_something_needs_it(
    paced: list[bool], monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    monkeypatch.setattr(budgets, "UNFLUSHED_BYTES_MAX", 100_000)
    happen, stays_paced = DURING_A_FLUSH[event]

    @virtual_time
    async def scenario(clock: VirtualClock) -> None:
        behind = Behind(clock)
        behind.runner.gate.clear()
        behind.apply(URGENT)
        await turns(20)
        happen(behind)
        await turns(20)
        behind.runner.gate.set()
        await turns(20)
        assert paced[0] is stays_paced
        await behind.stop()

    scenario()


def test_only_the_hurried_flush_runs_at_full_speed(paced: list[bool]) -> None:
    @virtual_time
    async def scenario(clock: VirtualClock) -> None:
        behind = Behind(clock)
        behind.apply(1)
        behind.flusher.hurry()
        await turns(20)
        behind.apply(1)
        await clock.sleep(2 * INTERVAL_S)
        assert paced == [False, True]
        await behind.stop()

    scenario()
