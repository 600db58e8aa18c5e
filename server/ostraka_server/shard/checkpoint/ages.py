"""Finds the revisions of a replica that have reached an age, without trusting any wall clock to be right.

Rule 1. A revision that this process has seen is at least as old as the monotonic clock says.
Rule 2. The age of the history from before the process started is derived from the intervals between its recorded times.
The time since its last write does not count, because a long downtime looks like a clock that is ahead.
Rule 3. Any of those intervals may be a jump of a clock. Each therefore counts for at most 10 % of the age, and that
much is deducted from their sum.
"""

from __future__ import annotations

from collections import deque
from itertools import pairwise

from ostraka_server.machine import Machine

INTERVAL_SHARE_MAX = 0.1
"""The share of the age for which one interval between two recorded times can count."""

RESOLUTION = 0.01
"""The minimum time between two observations that are kept, as a share of the age."""


class RevisionAges:
    """Tracks when the revisions of one replica were known to exist, on the node's monotonic clock."""

    def __init__(self, age_s: float) -> None:
        self._age_s = age_s
        self._seen: deque[tuple[float, int]] = deque()

    def newest_aged(self, machine: Machine, now: float) -> int:
        """Observe the current revision. Return the newest one that has certainly reached the age, or else 1."""
        seen = self._seen
        if not seen:
            self._recall(machine, now)
        elif now >= seen[-1][0] + RESOLUTION * self._age_s:
            seen.append((now, machine.revision))
        while len(seen) > 1 and seen[1][0] <= now - self._age_s:
            seen.popleft()
        return seen[0][1] if seen[0][0] <= now - self._age_s else 1

    def _recall(self, machine: Machine, now: float) -> None:
        """Start with the current revision, and with the history that the machine has recorded (rules 2 and 3)."""
        seen = self._seen
        interval_max_s = INTERVAL_SHARE_MAX * self._age_s
        seen.append((now, machine.revision))
        existed_at = now + interval_max_s
        for (later_ms, _), (unix_ms, revision) in pairwise(reversed(machine.revision_times())):
            existed_at -= min(max(0, later_ms - unix_ms) / 1000, interval_max_s)
            if existed_at <= seen[0][0] - RESOLUTION * self._age_s:
                seen.appendleft((existed_at, revision))
