"""Shared code of the benchmarks that compare two alternatives in alternating rounds.

The machine's speed varies from minute to minute. Each round therefore measures both alternatives and yields one ratio,
and the result is the median of these ratios.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

from bench.clusters import Cluster
from bench.trial import Trial

Side = TypeVar("Side")
Figure = TypeVar("Figure")


@dataclass(frozen=True, slots=True)
class Rates:
    """The requests per second of two clusters, in each round."""

    pairs: list[tuple[float, float]]

    @property
    def ratios(self) -> list[float]:
        """The second cluster's rate divided by the first one's, in each round."""
        return [round(second / first, 2) for first, second in self.pairs]

    @property
    def ratio(self) -> float:
        """The median of the ratios."""
        return round(statistics.median(second / first for first, second in self.pairs), 2)

    @property
    def medians(self) -> list[int]:
        """The median rate of each cluster."""
        return [round(statistics.median(each)) for each in zip(*self.pairs, strict=True)]


def alternate(first: Side, second: Side, measure: Callable[[Side], Figure], rounds: int) -> list[tuple[Figure, Figure]]:
    """Return the figures of both sides for each round. The side that is measured first alternates."""
    return [
        (measure(first), measure(second)) if number % 2 else (measure(second), measure(first))[::-1]
        for number in range(rounds)
    ]


def compare(first: Cluster, second: Cluster, trial: Trial, rounds: int) -> Rates:
    """Measure the throughput of two clusters under the same load."""
    return Rates(alternate(first, second, lambda cluster: cluster.run(trial).operations_per_s, rounds))


def parser(module: str, description: str, *, rounds: int, seconds: float | None = None) -> argparse.ArgumentParser:
    """Return the argument parser of a benchmark. `rounds` and `seconds` are the defaults of these two options."""
    result = argparse.ArgumentParser(
        prog=f"python -m bench.{module}", description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    result.add_argument("--rounds", type=int, default=rounds, help="number of rounds (default: %(default)s)")
    if seconds is not None:
        result.add_argument("--seconds", type=float, default=seconds, help="length of each run (default: %(default)s)")
    return result
