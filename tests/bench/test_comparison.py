from __future__ import annotations

from typing import Any

from bench.comparison import compare
from bench.figures import Figures
from bench.trial import Trial


class _Cluster:
    """Returns the next of the given rates for each load."""

    def __init__(self, *rates: float) -> None:
        self._rates = iter(rates)

    def run(self, trial: Trial) -> Figures:
        return Figures(next(self._rates), 0, 1.0, 2.0, 3.0, 4.0)


def test_the_ratio_is_taken_within_a_round() -> None:
    one: Any = _Cluster(1000, 4000, 5000)
    several: Any = _Cluster(2000, 2000, 4000)
    rates = compare(one, several, Trial(), rounds=3)
    assert rates.ratios == [2.0, 0.5, 0.8]
    assert (rates.ratio, rates.medians) == (0.8, [4000, 2000])
