"""Slow syncs are blamed on the disk only if the event loop was running meanwhile."""

from __future__ import annotations

import asyncio

import pytest

from ostraka_server.status.problems import Kind
from ostraka_server.status.stalls import REMEMBERED_S, Stalls
from tests.rigs.clocks import ManualClock, turns

SLOW_DISK = Kind.DISK_SLOW.problem("The disk is slow.", "it was slow")
LONG_SYNC = Kind.SLOW_SYNC.problem("A sync was long.", "it was long")
FULL_DISK = Kind.DISK_FULL.problem("The disk is full.", "it was full")


class SleepingClock(ManualClock):
    async def sleep(self, seconds: float) -> None:
        woken = asyncio.Event()
        self.call_at(self.now() + seconds, woken.set)
        await woken.wait()


def kinds_after(steps: list[tuple[float, float]], long_sync_s: float = 0.6) -> list[tuple[str, bool]]:
    """Let time pass in steps, each with its length and its CPU time. The event loop runs only between them."""

    async def main() -> list[tuple[str, bool]]:
        clock = SleepingClock()
        cpu_s = 0.0
        stalls = Stalls("n1", clock, lambda: cpu_s)
        stalls.note_log(1)
        task = asyncio.create_task(stalls.run())
        for seconds, used_s in steps:
            await turns()
            cpu_s += used_s
            clock.advance(seconds)
        await turns()
        task.cancel()
        found = stalls.attribute([SLOW_DISK, LONG_SYNC, FULL_DISK], long_sync_s)
        return [(finding.kind, finding.warning) for finding in found]

    return asyncio.run(main())


UNCHANGED = [("disk_slow", False), ("slow_sync", True), ("disk_full", False)]
STARVED = [("cpu_starved", False), ("cpu_starved", True), ("disk_full", False)]
THROTTLED = [(0.01, 0.01), (0.09, 0.0)]
"""One period of a process that may run for 10 ms in every 100."""


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        pytest.param([(0.03, 0.0)] * 100, UNCHANGED, id="idle"),
        pytest.param([(0.2, 0.2)] * 50, UNCHANGED, id="busy"),
        pytest.param(THROTTLED * 35, STARVED, id="throttled"),
        pytest.param([*THROTTLED * 35, (REMEMBERED_S + 1, REMEMBERED_S + 1)], UNCHANGED, id="recovered"),
    ],
)
def test_the_cause_follows_the_stalls(steps: list[tuple[float, float]], expected: list[tuple[str, bool]]) -> None:
    assert kinds_after(steps) == expected


def test_one_pause_explains_a_sync_of_its_length_but_not_a_longer_one_or_a_slow_disk() -> None:
    assert kinds_after([(0.61, 0.0)]) == [("disk_slow", False), ("cpu_starved", True), ("disk_full", False)]
    assert kinds_after([(0.61, 0.0)], long_sync_s=2.0) == UNCHANGED
