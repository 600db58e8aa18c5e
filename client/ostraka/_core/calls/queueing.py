"""Estimates how long batches queue, and so for how long it is useful to hold the next one back.

While batches queue for a CPU or a disk, each further one lengthens the queue, and fewer and larger batches finish
sooner. Without a queue, holding a batch back only adds to its latency, which between regions is up to a round trip.

The time for which a batch has queued is its duration minus that of the fastest recent batch to the same destination.
Distance therefore does not count as queueing.

A client with only a few calls in flight has not caused the queue, and has too little to combine to shorten it. Holding
such a call back would make it wait in the queue twice: first behind the previous batch, and then in its own.
"""

from math import inf
from typing import Final

LINGER_FACTOR: Final = 4.0
"""A batch is held back for at most this multiple of the median time for which batches queue."""
WAITING_CALLS_MIN: Final = 4
"""No batch is held back while fewer calls of its kind wait for their results, including its own."""
SAMPLES: Final = 5
"""The number of batches in that median. It ignores a quick one on a busy node, and a read from a distant replica."""
_NO_QUEUE: Final = (0.0,) * SAMPLES
VARIATION_SHARE: Final = 0.15
"""A batch that exceeds the fastest by at most this share has not queued. Distant reads wait to share a round trip."""
PERIOD_S: Final = 5.0
"""The fastest batch is remembered until the end of the next period, because a leader can move to a distant node."""


class Queueing[Destination]:
    """The recent durations of one kind of batch, by destination. A destination that is no longer used is forgotten."""

    def __init__(self) -> None:
        self._period_ends_at = -inf
        self._fastest_s: dict[Destination, float] = {}
        """The duration of the fastest batch in the current period."""
        self._earlier_fastest_s: dict[Destination, float] = {}
        """The same for the previous period."""
        self._queued_s: dict[Destination, tuple[float, ...]] = {}
        """The times for which the latest batches have queued, newest first."""

    def record(self, destination: Destination, sent_at: float, now: float) -> None:
        """Record a batch whose response has just arrived."""
        if now >= self._period_ends_at:
            self._begin_period(now)

        took_s = now - sent_at
        fastest_s = min(took_s, self._fastest_s.get(destination, inf))
        self._fastest_s[destination] = fastest_s

        unqueued_s = min(fastest_s, self._earlier_fastest_s.get(destination, inf))
        excess_s = took_s - unqueued_s
        queued_s = excess_s if excess_s > VARIATION_SHARE * unqueued_s else 0.0
        self._queued_s[destination] = queued_s, *self._queued_s.get(destination, _NO_QUEUE)[:-1]

    def linger_s(self, destination: Destination, waiting_calls: int) -> float:
        """Return for how long after a batch was sent the next one should wait for its response."""
        if waiting_calls < WAITING_CALLS_MIN:
            return 0.0
        return LINGER_FACTOR * sorted(self._queued_s.get(destination, _NO_QUEUE))[SAMPLES // 2]

    def _begin_period(self, now: float) -> None:
        self._period_ends_at = now + PERIOD_S
        self._queued_s = {destination: self._queued_s[destination] for destination in self._fastest_s}
        self._earlier_fastest_s = self._fastest_s
        self._fastest_s = {}
