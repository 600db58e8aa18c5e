"""Estimators for rates and round trips. They have no clock; callers pass the time."""

from collections import deque
from collections.abc import Callable
from math import exp, expm1
from typing import NamedTuple


class DecayingRate:
    """An exponentially weighted moving average of an amount per second.

    An amount loses a factor of e of its weight in each `period_s`, however often the average is updated.
    """

    __slots__ = ("_updated_at", "per_s", "period_s")

    def __init__(self, period_s: float, now: float, per_s: float = 0.0) -> None:
        self.period_s = period_s
        self.per_s = per_s
        """The rate at the latest update."""
        self._updated_at = now

    @property
    def per_period(self) -> float:
        """The amount of about the last period."""
        return self.per_s * self.period_s

    def add(self, amount: float, now: float) -> None:
        """Count an amount that occurs at this moment."""
        self.per_s = self.per_s * exp((self._updated_at - now) / self.period_s) + amount / self.period_s
        self._updated_at = now

    def add_accrued(self, amount: float, now: float) -> None:
        """Count an amount that has accrued evenly since the previous update, and has therefore partly decayed."""
        periods = (now - self._updated_at) / self.period_s
        # This is the mean of exp(-age) over the ages from 0 to `periods`.
        weight = -expm1(-periods) / periods if periods > 0 else 1.0
        self.add(weight * amount, now)


class _Sample(NamedTuple):
    at: float
    value: float


class WindowedExtreme:
    """The minimum or the maximum of the recent samples, which ignores noise that has only one direction.

    Queues only lengthen a round trip, so its estimate is a minimum. Pauses only lower a rate, so that is a maximum.
    """

    __slots__ = ("_better", "_samples")

    def __init__(self, better: Callable[[float, float], float]) -> None:
        """Create a filter without samples. `better` is `min` or `max`."""
        self._better = better
        self._samples = deque[_Sample]()
        """The samples that are better than all later ones. The first is therefore the best."""

    @property
    def value(self) -> float | None:
        """The best sample that has not expired, if there is one."""
        return self._samples[0].value if self._samples else None

    def add(self, value: float, now: float) -> None:
        """Take a sample."""
        samples = self._samples
        # An older sample that is no better than this one expires sooner, so it can never be the best again.
        while samples and self._better(samples[-1].value, value) == value:
            samples.pop()
        samples.append(_Sample(now, value))

    def expire(self, before: float) -> None:
        """Forget the samples that were taken before a time."""
        while self._samples and self._samples[0].at < before:
            self._samples.popleft()
