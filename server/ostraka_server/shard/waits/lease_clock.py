"""The replicated clock by which leases expire, called the group time. The leader writes it into log entries.

A new leader continues from the group time that the shard had after applying that leader's first new entry, and advances
it with its own clock. Group time therefore never runs faster than that clock, and stands still between two leaders. A
lease may expire late, never early.

Rule 1. Once the leader has applied its first new entry, each entry with commands carries the time at which it was
proposed.

Rule 2. While leases exist, the leader proposes an entry as soon as one of them has expired, and at least every
`tick_s`, so that the next leader does not start far behind.

Rule 3. The clock stands still during a large delete, which delays the renewals that `early_renewals.py` cannot propose.
"""

from math import inf

from ostraka_server.values import Ballot

ROUNDING_S = 1e-6
"""A margin added to a lease's expiry timer, so that floating-point error cannot make it fire 1 ms early."""


class LeaseClock:
    """The clock by which leases expire, called the group time. It runs only while this replica is the leader."""

    def __init__(self, tick_s: float) -> None:
        self.ballot: Ballot | None = None
        """The Paxos ballot under which this replica leads and advances the group time, or None if it does not."""
        self._tick_s = tick_s
        self._started_ms = 0
        """The group time at which this leader has started the clock."""
        self._started_at = 0.0
        """The node's time at that start, plus the duration of all completed pauses."""
        self._stamped_at = 0.0
        """When a log entry last got the group time, or else when the clock started."""
        self._paused_at = inf
        """When the current pause began, or inf if there is none."""
        self._disrupted_at = inf
        """When the clock last started or resumed, or `note_disruption` was called. `steady_s` counts from then."""

    @property
    def is_running(self) -> bool:
        """Whether this replica advances the group time."""
        return self.ballot is not None

    @property
    def is_paused(self) -> bool:
        """Whether `pause` has been called, and neither `resume` nor `start` since."""
        return self._paused_at < inf

    def start(self, ballot: Ballot, time_ms: int, now: float) -> None:
        """Start the clock on a new leader at `time_ms`, the last group time that the shard has applied."""
        self.ballot = ballot
        self._started_ms = time_ms
        self._started_at = now
        self._stamped_at = now
        self._disrupted_at = now
        self._paused_at = inf

    def pause(self, now: float) -> None:
        """Make the group time stand still until `resume` is called."""
        self._paused_at = min(self._paused_at, now)

    def resume(self, now: float) -> None:
        """Continue from the group time at which the clock was paused, if it was."""
        if self._paused_at < inf:
            self._started_at += now - self._paused_at
            self._paused_at = inf
            self._disrupted_at = now

    def note_disruption(self, now: float) -> None:
        """Record an event that may keep holders from renewing their leases for a while, although the clock runs."""
        self._disrupted_at = now

    def steady_s(self, now: float) -> float:
        """Return for how long the clock has been running since its start, its last pause or another disruption."""
        return now - self._disrupted_at if self.is_running and not self.is_paused else 0.0

    def stop(self) -> None:
        """Stop the clock, because this replica is no longer the leader."""
        self.ballot = None

    def ms(self, now: float) -> int:
        """Return the group time at `now` on the node's clock, or 0 if this clock is stopped."""
        if self.ballot is None:
            return 0
        elapsed_s = min(now, self._paused_at) - self._started_at
        return self._started_ms + int(elapsed_s * 1000)

    def stamp(self, now: float) -> int:
        """Return the group time at `now`, and record that a log entry carries this time."""
        self._stamped_at = now
        return self.ms(now)

    def due_at(self, next_expiry_ms: int | None) -> float:
        """Return when, on the node's clock, the leader must next propose a log entry to advance the group time.

        `next_expiry_ms` is the group time of the next expiry. The result is infinite if it is None or this clock is
        stopped. A current pause is ignored, so the result may then be earlier than the expiry requires.
        """
        if self.ballot is None or next_expiry_ms is None:
            return inf
        expires_at = self._started_at + (next_expiry_ms - self._started_ms) / 1000 + ROUNDING_S
        # The time is also logged while nothing expires, so that the next leader does not start far behind.
        next_tick_at = self._stamped_at + self._tick_s
        # A lease that had already expired at the last entry is due immediately, but not before that entry.
        return min(next_tick_at, max(expires_at, self._stamped_at))
