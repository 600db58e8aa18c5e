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
from typing import NamedTuple

from ostraka_server.machine import Machine

INTERVAL_SHARE_MAX = 0.1
"""The share of the age for which one interval between two recorded times can count."""

RESOLUTION = 0.01
"""The minimum time between two observations that are kept, as a share of the age."""


class _Observation(NamedTuple):
    """A revision, and a time by which it existed."""

    at: float
    revision: int


class RevisionAges:
    """Tracks when the revisions of one replica were known to exist, on the node's monotonic clock."""

    def __init__(self, age_s: float) -> None:
        self._age_s = age_s
        self._seen: deque[_Observation] = deque()

    def newest_aged(self, machine: Machine, now: float) -> int:
        """Observe the current revision. Return the newest one that has certainly reached the age, or else 1."""
        seen = self._seen
        if not seen:
            self._recall(machine, now)
        elif now >= seen[-1].at + RESOLUTION * self._age_s:
            seen.append(_Observation(now, machine.revision))

        # Of the observations that have reached the age, only the newest is kept.
        aged_by = now - self._age_s
        while len(seen) > 1 and seen[1].at <= aged_by:
            seen.popleft()
        return seen[0].revision if seen[0].at <= aged_by else 1

    def _recall(self, machine: Machine, now: float) -> None:
        """Start with the current revision, and with the history that the machine has recorded (rules 2 and 3)."""
        seen = self._seen
        interval_max_s = INTERVAL_SHARE_MAX * self._age_s
        seen.append(_Observation(now, machine.revision))

        # Any interval may be the jump of a clock, so each is capped, and one such maximum is deducted from their sum.
        existed_at = now + interval_max_s
        for (later_ms, _), (unix_ms, revision) in pairwise(reversed(machine.revision_times())):
            interval_s = max(0, later_ms - unix_ms) / 1000
            existed_at -= min(interval_s, interval_max_s)
            if existed_at <= seen[0].at - RESOLUTION * self._age_s:
                seen.appendleft(_Observation(existed_at, revision))
