"""A lightweight Prometheus histogram. Recording an observation costs one binary search."""

from bisect import bisect_left
from collections.abc import Sequence


class Histogram:
    """Counts observations in buckets with increasing, inclusive upper bounds, plus one overflow bucket."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float]) -> None:
        assert list(bounds) == sorted(set(bounds)), "bounds must be strictly increasing"
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(bounds) + 1)
        """The non-cumulative count of each bucket. The last element counts observations above all bounds."""
        self.total = 0.0
        """The sum of all observations."""

    def observe(self, size: float, times: int = 1) -> None:
        """Record `times` observations of the value `size`."""
        self.counts[bisect_left(self.bounds, size)] += times
        self.total += size * times

    def copy(self) -> Histogram:
        """Return a histogram with the observations so far."""
        other = Histogram.__new__(Histogram)  # The bounds need no second check.
        other.bounds = self.bounds
        other.counts = self.counts.copy()
        other.total = self.total
        return other


def quantile(bounds: Sequence[float], counts: Sequence[float], share: float) -> float:
    """Estimate the quantile `share`, between 0 and 1, by linear interpolation within the buckets.

    The result is 0 if there are no observations. Observations above the last bound are treated as equal to it.
    """
    wanted = share * sum(counts)
    below = 0.0
    for index, count in enumerate(counts):
        if count and below + count >= wanted:
            low = bounds[index - 1] if index else 0.0
            high = bounds[min(index, len(bounds) - 1)]
            return low + (high - low) * (wanted - below) / count
        below += count
    return 0.0


def seconds() -> Histogram:
    """Return a histogram for durations, with bounds from 50 microseconds to 10 seconds."""
    return Histogram((5e-5, 1e-4, 2e-4, 5e-4, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10))


def quadrupling(first: int, last: int) -> Histogram:
    """Return a histogram for counts or bytes, whose bounds start at `first` and quadruple until they reach `last`."""
    bounds = [first]
    while bounds[-1] < last:
        bounds.append(4 * bounds[-1])
    return Histogram(bounds)
