"""Virtual time as a heap of scheduled calls. Calls for the same instant run in the order of scheduling."""

import heapq
from collections.abc import Callable

from tests.simulation.violation import Violation

CALLS_MAX = 50_000
"""The limit on pending calls. Normal runs have a few thousand, and a run whose messages multiply would never end."""


class Timeline:
    """The virtual time in seconds since the start of a run. It advances only between calls."""

    def __init__(self) -> None:
        self.now = 0.0
        self._calls: list[tuple[float, int, Callable[[], None]]] = []
        self._scheduled = 0

    def at(self, when: float, call: Callable[[], None]) -> None:
        """Schedule `call` at `when`, or now if that time has passed."""
        self._scheduled += 1
        heapq.heappush(self._calls, (when if when > self.now else self.now, self._scheduled, call))

    def after(self, delay: float, call: Callable[[], None]) -> None:
        """Schedule `call` in `delay` seconds."""
        self.at(self.now + delay, call)

    def step(self) -> bool:
        """Advance to the next call and run it. Return False if no call is scheduled."""
        if not self._calls:
            return False
        if len(self._calls) > CALLS_MAX:
            raise Violation("P14", f"messages and timers multiply: more than {CALLS_MAX:,} are pending")
        self.now, _, call = heapq.heappop(self._calls)
        call()
        return True

    def run_until(self, end: float, done: Callable[[], bool] | None = None) -> bool:
        """Run until `end`, or until `done()` is true after a call. Return whether `done()` became true."""
        calls = self._calls
        while calls and calls[0][0] <= end:
            self.step()
            if done is not None and done():
                return True
        self.now = end
        return False
