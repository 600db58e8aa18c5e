"""Measures how far a replica's state is behind the decided entries, in seconds.

A number of entries says little, because one entry can take microseconds or seconds to apply. The *lag* is the time
since the replica was last current. It is large for exactly as long as the replica needs to catch up, without an
estimate of that work. It affects only which replica leads and serves, and never the safety of either.

Rule 1: A replica was current at the time of a report if it has now applied the prefix that was reported then. An entry
counts as missing until it is both applied and in the replica's durable log.
Rule 2: A replica that has applied every reported entry has no lag. One that has not been current since its start has an
infinite lag.
Rule 3: A replica is also current if it has applied as much as the leader, whose heartbeats report that. An entry that
is slow everywhere thus makes no replica lag, although the leader keeps deciding renewals behind it.
Rule 4: While at most one window of entries is missing, the lag grows only when the reported prefix does. The leader
may be gone, or of a release whose heartbeats lack that report.
"""

from collections.abc import Callable
from math import inf

from ostraka_server.rules.paxos.config import PaxosConfig


class Lag:
    """Compares the entries that a replica has applied with the decided prefix that other replicas report."""

    def __init__(self, config: PaxosConfig, applied_through: Callable[[], int], decided_through: int) -> None:
        """Start with the replica's own decided prefix, which it may still have to apply."""
        self.applied_through = applied_through
        """Returns the last slot that the state machine has applied, and that the log has durably."""
        self.reported = decided_through
        """The end of the decided prefix that was reported last."""
        self.is_behind = False
        """Whether the lag exceeded an election timeout at the last report."""
        self._config = config
        self._grown_at = 0.0
        """The time at which the reported prefix last grew."""
        self._current_at = -inf
        """The last time at which the replica is known to have been current, or minus infinity if there is none."""
        self._goal = decided_through
        """The slot of the earliest report that the replica has not been seen to reach."""
        self._goal_at = -inf
        """The time of that report."""

    def report(self, through: int, now: float, unapplied: int = 0) -> None:
        """Record that another replica has decided the slots up to `through`, and has yet to apply `unapplied`."""
        if through > self.reported:
            self._grown_at = now
        self.reported = through

        applied = self.applied_through()
        goal = through - unapplied if applied else through  # A replica without a usable state is never current.
        if applied >= goal:
            self._goal = goal
            self._goal_at = now
            self._current_at = now
            self.is_behind = False
            return

        # Under steady writes, a replica may never reach the latest report. If it has reached an earlier one, it was
        # current at the time of that report, and the latest report becomes its next goal.
        if applied >= self._goal:
            self._current_at = self._goal_at
            self._goal = goal
            self._goal_at = now
        self.is_behind = self._lag_since(self._current_at, applied, now) > self._config.election_timeout_s

    def seconds(self, now: float) -> float:
        """Return the lag."""
        applied = self.applied_through()
        if applied >= self.reported:
            return 0.0
        current_at = self._goal_at if applied >= self._goal else self._current_at
        return self._lag_since(current_at, applied, now)

    def _lag_since(self, current_at: float, applied: int, now: float) -> float:
        # A few missing entries may be slow on every replica, so time counts only while the others decide more.
        misses_many = self.reported - applied > self._config.window_entries
        until = now if misses_many else self._grown_at
        return max(0.0, until - current_at)
