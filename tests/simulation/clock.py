"""The clocks of one machine. The monotonic clock can drift and jump ahead; the wall clock can also be set back."""

from tests.simulation.timeline import Timeline

NANOSECOND = 1e-9
BEGIN_MS = 1_800_000_000_000
"""The Unix time at which a run begins."""


class Clock:
    """The monotonic clock of one process, in seconds from an arbitrary origin."""

    def __init__(self, timeline: Timeline, early_s: float = 0.0) -> None:
        """Create a clock whose timers fire `early_s` early, as uvloop's do. `ProcessClock` must then set them again."""
        self._timeline = timeline
        self._early_s = early_s
        self._rate = 1.0
        self._since = timeline.now
        """The true time at which the rate was last changed."""
        self._then = timeline.now
        """The time on this clock at that moment, plus all later jumps."""

    def now(self) -> float:
        """Return the current time on this clock."""
        return self._then + (self._timeline.now - self._since) * self._rate

    def run_at(self, rate: float) -> None:
        """Advance by `rate` seconds per simulated second from now on."""
        self._then = self.now()
        self._since = self._timeline.now
        self._rate = rate

    def jump(self, seconds: float) -> None:
        """Jump ahead by `seconds`, as after the machine was suspended."""
        self._then += seconds

    def true_time(self, when: float) -> float:
        """Return the time on the timeline at which this clock reaches `when` at its current rate.

        A nanosecond is added so that rounding never makes it early. A process that wakes early would only set the same
        alarm again.
        """
        left_s = max(0.0, when - self.now()) / self._rate
        if left_s > 2 * self._early_s:  # A timer that has fired early and is set again must then fire on time.
            left_s -= self._early_s
        return self._timeline.now + left_s + NANOSECOND


class WallClock:
    """An `ostraka._util.clock.WallClock` that runs at the rate of the machine's monotonic clock and can be set."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._off_s = 0.0
        self.changes = 0
        """The number of times that the clock was set."""

    def unix_ms(self) -> int:
        return BEGIN_MS + int((self._clock.now() + self._off_s) * 1000)

    def put(self, seconds: float) -> None:
        """Shift the clock by `seconds`, which may be negative."""
        self._off_s += seconds
        self.changes += 1
