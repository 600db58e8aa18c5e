"""Virtual time: a heap of calls that are yet to happen; those for the same instant in the order they were asked for."""

from __future__ import annotations

import heapq
from collections.abc import Callable

from tests.simulation.violation import Violation

CALLS_MAX = 50_000
"""Calls that are yet to happen. Runs have a few thousand; one whose messages multiply would never end."""


class Timeline:
    """Seconds since the start of a run. Time passes only from one call to the next."""

    def __init__(self) -> None:
        self.now = 0.0
        self._calls: list[tuple[float, int, Callable[[], None]]] = []
        self._asked = 0

    def at(self, when: float, call: Callable[[], None]) -> None:
        """Call at `when`, or now if that has passed."""
        self._asked += 1
        heapq.heappush(self._calls, (when if when > self.now else self.now, self._asked, call))

    def after(self, delay: float, call: Callable[[], None]) -> None:
        """Call in `delay` seconds."""
        self.at(self.now + delay, call)

    def step(self) -> bool:
        """Let time pass until the next call. False where none is to come."""
        if not self._calls:
            return False
        if len(self._calls) > CALLS_MAX:
            raise Violation("P14", f"more than {CALLS_MAX:,} messages and timers are under way: they multiply")
        self.now, _, call = heapq.heappop(self._calls)
        call()
        return True

    def run_until(self, end: float, done: Callable[[], bool] | None = None) -> bool:
        """Let time pass until `end`, or until `done()` holds after some call. Returns whether it held."""
        calls = self._calls
        while calls and calls[0][0] <= end:
            self.step()
            if done is not None and done():
                return True
        self.now = end
        return False
