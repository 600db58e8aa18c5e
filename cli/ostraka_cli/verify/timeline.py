"""Measures the latency, errors and pauses of a run of any length in a fixed amount of memory."""

import math
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Final, Literal, NamedTuple

from ostraka._util.clock import Clock
from ostraka.errors import OstrakaError

INTERVALS_MAX: Final = 240
EVENTS_MAX: Final = 300
SUSPENDED_S: Final = 1.0
"""If `Timeline.running_s` is not called for this long, the process counts as having been suspended."""
_STEPS_PER_DOUBLING: Final = 8
_LATENCY_S_MIN: Final = 1e-5
"""Shorter latencies are rounded up to this, because 0 has no logarithm."""


class Event(NamedTuple):
    """Something that happened `at` seconds after the start of the run."""

    at: float
    source: Literal["fault", "cluster", "verifier"]
    text: str


class ErrorTally(NamedTuple):
    """The errors of one class."""

    total: int = 0
    last_message: str = ""


@dataclass
class Interval:
    """The requests that ended in one interval of the run."""

    latencies: Counter[int] = field(default_factory=Counter)
    """The number of successful requests, by the logarithm of their latency."""
    errors: int = 0

    def __add__(self, other: Interval) -> Interval:
        return Interval(self.latencies + other.latencies, self.errors + other.errors)

    def latency_s(self, quantile: float) -> float | None:
        """Return a quantile of the latency to within 5 %, or None if no request succeeded."""
        left = quantile * self.latencies.total()
        for step in sorted(self.latencies):
            left -= self.latencies[step]
            if left <= 0:
                return float(2 ** (step / _STEPS_PER_DOUBLING))
        return None


class Timeline:
    """The measurements of a run. Beyond their limits, intervals are merged and the oldest events are dropped."""

    def __init__(self, clock: Clock) -> None:
        self.intervals = [Interval()]
        self.interval_s = 0.25
        self.events = deque[Event](maxlen=EVENTS_MAX)
        self.succeeded = Counter[str]()
        """The number of successful requests, by the guarantee that they test."""
        self.failed = Counter[str]()
        """The number of failed requests, by the guarantee that they test."""
        self.errors: dict[str, ErrorTally] = {}
        """The errors of the failed requests, by the name of their class."""
        self.pauses: dict[str, float] = {}
        """For each guarantee, the longest time from a request until the next success of that kind in the same shard."""
        self._clock = clock
        self._started = clock.now()
        self._waiting_since: dict[tuple[str, int], float] = {}
        """By guarantee and shard, the running time at which the current pause began."""
        self._in_flight = Counter[tuple[str, int]]()
        self._seen_at = 0.0
        """The elapsed time at which this process was last known to be running."""
        self._excluded_s = 0.0
        """The total time of the suspensions and the checks."""

    def elapsed_s(self) -> float:
        """Return the time since the start."""
        return self._clock.now() - self._started

    def running_s(self) -> float:
        """Return the time since the start, without the time in which this process was suspended or checking.

        This also detects suspensions: a gap of more than `SUSPENDED_S` since the previous call is recorded as one.
        """
        self._record_suspension()
        return self._seen_at - self._excluded_s

    def _record_suspension(self) -> None:
        """Note that the process is running now. If it was last seen too long ago, exclude the gap and add an event."""
        before = self._seen_at
        self._seen_at = self.elapsed_s()
        gap_s = self._seen_at - before
        if gap_s > SUSPENDED_S:
            self._excluded_s += gap_s
            self.events.append(Event(before, "verifier", f"The verifier did not run for {gap_s:.1f} s."))

    @contextmanager
    def excluded(self) -> Iterator[None]:
        """Keep the time of a computation out of the latencies and pauses."""
        began_s = self.running_s()
        yield
        self._seen_at = self.elapsed_s()
        self._excluded_s = self._seen_at - began_s

    def note(self, source: Literal["fault", "verifier"], text: str) -> None:
        """Record that something happens now."""
        self.events.append(Event(self.elapsed_s(), source, text))

    def record_pause(self, guarantee: str, seconds: float) -> None:
        """Record a pause if it is the longest of its guarantee so far. A negative length counts as 0."""
        self.pauses[guarantee] = max(seconds, self.pauses.get(guarantee, 0.0))

    def end_pauses(self) -> None:
        """End the pauses that no successful request has ended, because the callers have stopped.

        This is called when the keys have been read back, or when the run is abandoned.
        """
        for (guarantee, _), since_s in self._waiting_since.items():
            self.record_pause(guarantee, self.running_s() - since_s)
        self._waiting_since.clear()

    @contextmanager
    def waiting(self, guarantee: str, shard: int = 0) -> Iterator[None]:
        """Measure a pause, which lasts until this block or another one for the same guarantee and shard succeeds."""
        key = guarantee, shard
        self._waiting_since.setdefault(key, self.running_s())
        self._in_flight[key] += 1
        try:
            yield
        finally:
            now_s = self.running_s()
            self._in_flight[key] -= 1
            self.record_pause(guarantee, now_s - self._waiting_since.get(key, now_s))

        # This is reached only if the block has succeeded. After an error, the pause continues.
        if self._in_flight[key]:  # The next pause has begun for the requests that are still waiting.
            self._waiting_since[key] = now_s
        else:
            self._waiting_since.pop(key, None)

    @contextmanager
    def request(self, guarantee: str, shard: int = 0) -> Iterator[None]:
        """Measure the request that the block makes."""
        began_s = self.running_s()
        try:
            with self.waiting(guarantee, shard):
                yield
        except OstrakaError as error:
            # The error is counted under its most specific public class.
            name = next(kind.__name__ for kind in type(error).__mro__ if not kind.__name__.startswith("_"))
            earlier = self.errors.get(name, ErrorTally())
            self.errors[name] = ErrorTally(earlier.total + 1, str(error))
            self.failed[guarantee] += 1
            self._current().errors += 1
            raise

        latency_s = max(self.running_s() - began_s, _LATENCY_S_MIN)
        self.succeeded[guarantee] += 1
        self._current().latencies[round(_STEPS_PER_DOUBLING * math.log2(latency_s))] += 1

    def _current(self) -> Interval:
        """Return the interval that contains the present. If there would be too many, merge them in pairs first."""
        while (index := int(self.elapsed_s() / self.interval_s)) >= INTERVALS_MAX:
            pairs = zip_longest(self.intervals[::2], self.intervals[1::2], fillvalue=Interval())
            self.intervals = [first + second for first, second in pairs]
            self.interval_s *= 2
        self.intervals += [Interval() for _ in range(index + 1 - len(self.intervals))]
        return self.intervals[index]
