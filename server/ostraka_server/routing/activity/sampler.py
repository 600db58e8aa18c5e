"""Keeps a weighted random sample of the operations of the last `WINDOW_S` seconds.

A sketch of heavy hitters would cost several dictionary operations for each request and table, which exceeds the budget
of 3 %, and could not say which keys a client uses. A sample costs one subtraction for a request that is not chosen, and
is ranked only when somebody looks. Among 1,000 samples, a key with 5 % of the load appears about 50 times, however many
other keys there are.

A *gap* is the total cost of the calls between two samples. It is an amount of load, and not a time.
"""

from collections import deque
from collections.abc import Sequence
from math import ceil, expm1, inf
from random import Random
from typing import Final, NamedTuple

from ostraka_server.routing.activity.records import Outcome

WINDOW_S: Final = 10.0

PERIOD_S: Final = 5.0
"""The time after which the mean gap is adapted to the load."""

EXACT_SAMPLES: Final = 16
"""The first operations of each period are all recorded, so that a nearly idle node reports exact rates."""

PERIOD_SAMPLES: Final = 500
"""The intended number of samples in a period. Whenever a period has this many more, the mean gap is doubled."""

MEAN_GAP_MIN = 16.0
"""The lowest mean gap, which limits the share of the CPU time that sampling takes."""

BATCH_GAP_MAX = 100.0
"""Batched operations are cheaper, so the lowest mean gap is multiplied by the mean batch size, up to this cap."""

CALL_SAMPLES_MAX: Final = 64
"""The number of operations of one call that may be sampled."""

SAMPLES_MAX: Final = 8192
"""The number of samples beyond which the oldest are dropped early."""


class Sample(NamedTuple):
    """One recorded operation, which stands for `weight` operations."""

    at: float
    weight: float
    user: str
    address: str
    keys: tuple[bytes, ...]
    size_bytes: float
    outcome: Outcome
    work_rows: int = 0


class Sampler:
    """Chooses calls with a probability that grows with their cost, which is about their load.

    The caller subtracts the cost of each call from `gap`. It calls `choose` only if that leaves nothing, or if the time
    has reached `period_ends`. This saves a function call for nearly all requests.
    """

    def __init__(self) -> None:
        self.gap = 0.0
        """The cost that remains until the next sample."""
        self.period_ends = -inf
        self._samples = deque[Sample](maxlen=SAMPLES_MAX)
        self._random = Random(0)
        self._mean_gap = MEAN_GAP_MIN
        self._chosen = 0
        """The number of samples in this period."""

        # These estimates cover all calls of this period, including those that were not chosen.
        self._cost = 0.0
        self._operations = 0.0
        self._calls = 0.0

    def choose(self, operations: int, cost: int, now: float) -> tuple[Sequence[int], float]:
        """Return the indexes of the operations of a call that must be added, and the weight of each."""
        if now >= self.period_ends:
            self._begin_period(now)

        if self._chosen < EXACT_SAMPLES:
            probability = 1.0
            count = min(operations, CALL_SAMPLES_MAX)
        else:
            # The gaps are exponentially distributed, so this is the chance that one ends within the call's cost.
            probability = -expm1(-cost / self._mean_gap)
            count = min(operations, CALL_SAMPLES_MAX, ceil(cost / self._mean_gap))

        self._count_and_adjust_rate(count)  # This may change `_chosen` and `_mean_gap` for the steps below.
        self._estimate_load(operations, cost, probability)
        # The gaps are random, because a workload may cycle.
        self.gap = 0.0 if self._chosen < EXACT_SAMPLES else self._mean_gap * self._random.expovariate(1.0)

        # The weight is the inverse of an operation's probability, so the rates are unbiased.
        indexes = range(count) if count == operations else self._random.sample(range(operations), count)
        return indexes, operations / count / probability

    def add(self, sample: Sample) -> None:
        """Keep an operation that `choose` has selected."""
        self._samples.append(sample)

    def recent(self, now: float) -> Sequence[Sample]:
        """Return the samples of the window that ends now."""
        self._expire(now)
        return self._samples

    def _count_and_adjust_rate(self, count: int) -> None:
        """Halve the sampling rate after each `PERIOD_SAMPLES` samples, so that a sudden load cannot cause many."""
        until_halving = PERIOD_SAMPLES - self._chosen % PERIOD_SAMPLES
        if count >= until_halving:
            self._mean_gap *= 2
        self._chosen += count

    def _estimate_load(self, operations: int, cost: int, probability: float) -> None:
        """Add a chosen call to the period's estimates, in which it stands for `1 / probability` calls."""
        # The total cost sets the next period's mean gap. An operation yields at most one sample, so it counts as at
        # most one gap. A few long scans would otherwise widen the gap, and thin out the samples of all other calls.
        self._cost += min(cost, operations * self._mean_gap) / probability
        self._operations += operations / probability
        self._calls += 1 / probability

    def _begin_period(self, now: float) -> None:
        self._mean_gap = MEAN_GAP_MIN
        if now < self.period_ends + PERIOD_S:  # After a longer pause, the previous load predicts nothing.
            mean_batch_size = self._operations / self._calls
            lowest = min(MEAN_GAP_MIN * mean_batch_size, BATCH_GAP_MAX)
            self._mean_gap = max(lowest, self._cost / PERIOD_SAMPLES)

        self.period_ends = now + PERIOD_S
        self._chosen = 0
        self._cost = 0.0
        self._operations = 0.0
        self._calls = 0.0
        self._expire(now)

    def _expire(self, now: float) -> None:
        while self._samples and self._samples[0].at <= now - WINDOW_S:
            self._samples.popleft()
