"""A node collects garbage in small steps while it works, and scans all objects only if its heap has doubled."""

from types import SimpleNamespace

import pytest

from ostraka_server.node import garbage
from ostraka_server.node.garbage import (
    BUSY_INTERVAL_S,
    GROWTH_BLOCKS_MIN,
    HEAP_CHECK_COLLECTIONS,
    IDLE_INTERVAL_S,
    STREAM_BLOCKS,
    GarbageCollector,
)
from tests.rigs.clocks import VirtualClock, virtual_time

YOUNG, ALL = 1, 2
HEAP_CHECK_S = (HEAP_CHECK_COLLECTIONS + 3) * BUSY_INTERVAL_S


class Process:
    """A process whose event loop uses `cores`, and which records the generations that it collects."""

    def __init__(self, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch, cores: float) -> None:
        self.collected: list[int] = []
        self.checks = self.streams = self.garbage_blocks = 0
        self.live_blocks = 100_000

        def cpu_seconds() -> float:
            self.checks += 1
            return cores * clock.now()

        heap = SimpleNamespace(getallocatedblocks=lambda: self.live_blocks + self.garbage_blocks)
        monkeypatch.setattr(garbage, "gc", SimpleNamespace(collect=self._collect))
        monkeypatch.setattr(garbage, "sys", heap)
        monkeypatch.setattr(garbage, "thread_cpu_seconds", cpu_seconds)
        self.collector = GarbageCollector(clock, lambda: self.streams)

    def _collect(self, generation: int = ALL) -> None:
        self.collected.append(generation)
        if generation == ALL:
            self.garbage_blocks = 0


@virtual_time
async def test_an_idle_node_checks_rarely_and_does_not_collect(clock, monkeypatch):
    process = Process(clock, monkeypatch, cores=0.001)
    await clock.sleep(10.5 * IDLE_INTERVAL_S)
    process.collector.close()
    assert (process.collected, process.checks) == ([], 2 + 10)


@virtual_time
async def test_a_busy_node_collects_the_young_objects_often_until_it_is_closed(clock, monkeypatch):
    process = Process(clock, monkeypatch, cores=0.5)
    await clock.sleep(IDLE_INTERVAL_S + 9.5 * BUSY_INTERVAL_S)
    process.collector.close()
    await clock.sleep(1.0)
    assert process.collected == [YOUNG] * 10


@pytest.mark.parametrize(("cause", "full_collections"), [("cycles", 3), ("data", 2), ("streams", 0)])
@virtual_time
async def test_old_objects_are_scanned_only_after_an_unexplained_doubling(clock, monkeypatch, cause, full_collections):
    process = Process(clock, monkeypatch, cores=0.5)
    growth = GROWTH_BLOCKS_MIN + STREAM_BLOCKS
    for _ in range(3):
        if cause == "cycles":
            process.garbage_blocks += growth
        else:
            process.live_blocks += growth
            process.streams += growth // STREAM_BLOCKS if cause == "streams" else 0
        await clock.sleep(HEAP_CHECK_S)
    process.collector.close()
    assert (process.collected.count(ALL), process.garbage_blocks) == (full_collections, 0)
