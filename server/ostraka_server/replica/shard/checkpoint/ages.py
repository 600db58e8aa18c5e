"""Finds the revisions of a replica whose age has reached a threshold, without trusting any wall clock to be right.

A revision that this process has seen is at least as old as the monotonic clock says. The age of the history from
before the process started is derived from the intervals between its recorded times.
"""

from collections import deque
from itertools import pairwise
from typing import NamedTuple

from ostraka_server.base.values import EMPTY_STATE
from ostraka_server.rules.machine import Machine

INTERVAL_SHARE_MAX = 0.1
"""The share of the threshold for which one interval between two recorded times can count."""

RESOLUTION = 0.01
"""The minimum time between two observations that are kept, as a share of the threshold."""


class _Observation(NamedTuple):
    """A revision, and a time on the monotonic clock by which it existed."""

    at: float
    revision: int


class _RecordedTime(NamedTuple):
    unix_ms: int
    revision: int


class RevisionAges:
    """Tracks when the revisions of one replica were known to exist, on the node's monotonic clock."""

    def __init__(self, threshold_s: float) -> None:
        self._threshold_s = threshold_s
        self._resolution_s = RESOLUTION * threshold_s
        self._seen: deque[_Observation] = deque()

    def newest_aged(self, machine: Machine, now: float) -> int:
        """Observe the current revision. Return the newest one that is certainly old enough, or else the first one."""
        seen = self._seen
        if not seen:
            self._recall(machine, now)
        elif now >= seen[-1].at + self._resolution_s:
            seen.append(_Observation(now, machine.revision))

        # Of the observations that have reached the threshold, only the newest is kept.
        aged_by = now - self._threshold_s
        while len(seen) > 1 and seen[1].at <= aged_by:
            seen.popleft()
        return seen[0].revision if seen[0].at <= aged_by else EMPTY_STATE.revision

    def _recall(self, machine: Machine, now: float) -> None:
        """Start with the current revision, and with the history that the machine has recorded."""
        seen = self._seen
        seen.append(_Observation(now, machine.revision))

        # The time since the last write does not count, because a long downtime looks like a clock that is ahead.
        # Any interval may be the jump of a clock, so each is capped. Starting in the future deducts one such jump.
        interval_max_s = INTERVAL_SHARE_MAX * self._threshold_s
        existed_at = now + interval_max_s
        newest_first = map(_RecordedTime._make, reversed(machine.revision_times()))
        for later, earlier in pairwise(newest_first):
            interval_s = max(0, later.unix_ms - earlier.unix_ms) / 1000
            existed_at -= min(interval_s, interval_max_s)
            if existed_at <= seen[0].at - self._resolution_s:  # This also skips the times that are still after `now`.
                seen.appendleft(_Observation(existed_at, earlier.revision))
