"""Detects a livelock: an event loop that keeps iterating while virtual time barely advances."""

MOMENT_S = 0.001
"""The interval in which iterations are counted.

It exceeds the nanosecond by which a timer fires late if its delay is below the clock's resolution.
"""


class IterationCounter:
    """Counts the iterations of one event loop that runs on virtual time."""

    def __init__(self, iterations_max: int) -> None:
        self._max = iterations_max
        self._began, self._count = 0.0, 0

    def count(self, now: float) -> None:
        """Count one iteration. Raises AssertionError if there were too many within `MOMENT_S`."""
        if now - self._began > MOMENT_S:
            self._began, self._count = now, 0
        self._count += 1
        assert self._count < self._max, f"the event loop is in a livelock: {self._max:,} iterations in {MOMENT_S} s"
