"""The measurements of one second of load."""

from collections import Counter, defaultdict

from bench.histogram import Histogram
from bench.workload import Operation

NOT_STARTED = "NotStarted"
"""The error class of a request in an open loop for which no caller became free in time."""


class Interval:
    """The latencies and errors of the requests that completed within an interval."""

    def __init__(self) -> None:
        self.latencies: defaultdict[Operation, Histogram] = defaultdict(Histogram)  # Successful requests only.
        self.errors: Counter[tuple[Operation, str]] = Counter()  # Counted by operation and error class.
        self.lateness = Histogram()  # In an open loop, the delay between a request's scheduled and actual start.

    def add(self, other: Interval) -> None:
        """Merge the measurements of another process or another interval into this one."""
        for operation, latencies in other.latencies.items():
            self.latencies[operation].add(latencies)
        self.errors.update(other.errors)
        self.lateness.add(other.lateness)

    def all_latencies(self) -> Histogram:
        merged = Histogram()
        for latencies in self.latencies.values():
            merged.add(latencies)
        return merged
