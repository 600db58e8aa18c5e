"""A latency histogram of bounded size, with geometrically growing buckets as in HdrHistogram and DDSketch."""

import math
from collections import Counter
from typing import Final

SMALLEST_S: Final = 1e-6
GROWTH: Final = 1.02
"""The ratio between consecutive buckets. 1,047 buckets cover the range from SMALLEST_S to 1,000 seconds."""
ERROR: Final = math.sqrt(GROWTH) - 1
"""The maximum relative error of a quantile, just under 1%."""

_PER_E: Final = 1 / math.log(GROWTH)


class Histogram:
    """Counts durations in seconds. Each is rounded to the geometric middle of its bucket, and up to SMALLEST_S."""

    __slots__ = ("_buckets", "count", "longest_s")

    def __init__(self) -> None:
        self._buckets: Counter[int] = Counter()
        self.count = 0
        self.longest_s = 0.0  # This value is exact.

    def record(self, seconds: float, times: int = 1) -> None:
        ratio = seconds / SMALLEST_S
        self._buckets[int(math.log(ratio) * _PER_E) if ratio > 1 else 0] += times
        self.count += times
        if seconds > self.longest_s:
            self.longest_s = seconds

    def add(self, other: Histogram) -> None:
        """Merge the values of `other` into this histogram."""
        self._buckets.update(other._buckets)
        self.count += other.count
        self.longest_s = max(self.longest_s, other.longest_s)

    def at(self, share: float) -> float:
        """Return a quantile in seconds, such as the median for 0.5. The relative error is at most ERROR, and 0 for 1.

        Raises ValueError if the histogram is empty or `share` is not between 0 and 1.
        """
        if not self.count or not 0 <= share <= 1:
            raise ValueError(f"cannot compute quantile {share} of {self.count} values")
        rank = max(1, math.ceil(share * self.count))
        if rank == self.count:
            return self.longest_s
        seen = 0
        for bucket in sorted(self._buckets):
            seen += self._buckets[bucket]
            if seen >= rank:
                break
        return min(SMALLEST_S * math.exp((bucket + 0.5) / _PER_E), self.longest_s)
