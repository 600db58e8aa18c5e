"""Decides whether the use of a resource has leveled off below its limit."""

from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

SAMPLES_MIN = 9


class Plateau(NamedTuple):
    """The requirements for a series of samples, which were taken after equal amounts of work."""

    limit: float
    """No sample may exceed this."""
    rise_max: float
    """The allowed rise of the median from the second third of the series to the last. The first is the warm-up."""

    def problems(self, samples: Sequence[float]) -> list[str]:
        """Return the requirements that the samples violate."""
        if len(samples) < SAMPLES_MIN:
            return [f"needs at least {SAMPLES_MIN} samples; got {len(samples)}"]

        problems = []
        _, middle, last = medians_of_thirds(samples)
        if last - middle > self.rise_max:
            problems.append(f"still grows, from {middle:.0f} to {last:.0f}")
        if max(samples) > self.limit:
            problems.append(f"reached {max(samples):.0f}, above the limit of {self.limit:.0f}")
        return problems


def medians_of_thirds(samples: Sequence[float]) -> list[float]:
    """Return the median of each third. Unlike a peak, it does not depend on whether a sample meets a flush."""
    count = len(samples)
    return [median(samples[third * count // 3 : (third + 1) * count // 3]) for third in range(3)]
