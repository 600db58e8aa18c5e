"""The group's time, as its leader tells it: what leases count by (`machine/lease/leases.py`).

A leader goes on from where its barrier found the machine, by its own clock. So time never runs faster than that clock,
and what passes between two leaders does not count: a lease may end late, but not early.

Rule 1. Every entry carries the time at which it was proposed, from when the machine has applied the barrier.
Rule 2. While there are leases, an entry is proposed at least every `tick_s`, so that the next leader does not begin too
far behind, and as soon as a lease has run out.
"""

from __future__ import annotations

from math import inf


class GroupTime:
    """One group's on this node."""

    def __init__(self, tick_s: float) -> None:
        self._tick_s = tick_s
        self._began: float | None = None
        self._began_ms = 0
        self._told_at = 0.0

    @property
    def runs(self) -> bool:
        """Whether this replica tells the time."""
        return self._began is not None

    def begin(self, time_ms: int, now: float) -> None:
        """The machine has applied this leader's barrier, and says so late."""
        self._began, self._began_ms, self._told_at = now, time_ms, now

    def stop(self) -> None:
        """This replica leads no more."""
        self._began = None

    def ms(self, now: float) -> int:
        """The time at this moment of the node's clock; 0 while it does not run."""
        return 0 if self._began is None else self._began_ms + int((now - self._began) * 1000)

    def tell(self, now: float) -> int:
        """The same, for an entry that is proposed."""
        self._told_at = now
        return self.ms(now)

    def due_at(self, next_deadline_ms: int | None) -> float:
        """When an entry has to tell it, on the node's clock, if the next lease runs out at this time."""
        if self._began is None or next_deadline_ms is None:
            return inf
        runs_out = self._began + (next_deadline_ms - self._began_ms) / 1000
        return min(self._told_at + self._tick_s, max(runs_out, self._told_at))
