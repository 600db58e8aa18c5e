"""The report of a load, collected second by second and rendered as text or JSON."""

import dataclasses

from bench.figures import HEADER, Figures
from bench.interval import Interval
from bench.workload import Workload


class Report:
    """The measurements of one workload."""

    def __init__(self, workload: Workload, machine: str) -> None:
        """Start an empty report. `machine` describes the machine that runs the load."""
        self.workload = workload
        self.machine = machine
        self.total = Interval()
        self.timeline: list[Figures] = []
        """The figures of each measured second. Later responses are only in `total`."""

    def add(self, interval: Interval) -> None:
        """Add the next second, or the responses that arrived after the last second."""
        self.total.add(interval)
        left_s = self.workload.seconds - len(self.timeline)
        if left_s > 0:
            self.timeline.append(_figures(interval, min(1.0, left_s)))

    @property
    def all(self) -> Figures:
        return _figures(self.total, self.workload.seconds)

    @property
    def operations(self) -> dict[str, Figures]:
        """The figures of each operation, in the order of the mix."""
        return {
            operation: Figures.of(
                self.total.latencies[operation],
                sum(count for (of, _), count in self.total.errors.items() if of == operation),
                self.workload.seconds,
            )
            for operation in self.workload.mix
        }

    @property
    def errors(self) -> dict[str, int]:
        """The number of errors of each class, the most frequent first."""
        classes = sorted({error for _, error in self.total.errors})
        counts = {name: sum(n for (_, of), n in self.total.errors.items() if of == name) for name in classes}
        return dict(sorted(counts.items(), key=lambda item: -item[1]))

    @property
    def lateness(self) -> Figures:
        """In an open loop, how late requests started because the callers were busy or the process was slow."""
        return Figures.of(self.total.lateness, 0, self.workload.seconds)

    def as_json(self) -> dict[str, object]:
        """Return JSON data with times in milliseconds. `lateness` is null for a closed loop."""
        return {
            "workload": dataclasses.asdict(self.workload),
            "machine": self.machine,
            "all": dataclasses.asdict(self.all),
            "operations": {name: dataclasses.asdict(figures) for name, figures in self.operations.items()},
            "errors": self.errors,
            "lateness": dataclasses.asdict(self.lateness) if self.workload.rate_per_s else None,
            "timeline": [dataclasses.asdict(figures) for figures in self.timeline],
        }

    def as_text(self) -> str:
        lines = [self.workload.describe(), self.machine, "", f"{'':10}{HEADER}"]
        rows = {"all": self.all, **self.operations} if len(self.workload.mix) > 1 else self.operations
        lines += [f"{name:10}{figures.cells()}" for name, figures in rows.items()]
        if self.workload.rate_per_s:
            lines.append(f"{'late start':10}{self.lateness.cells()}")
        if self.errors:
            lines += ["", "errors: " + ", ".join(f"{count:,} {name}" for name, count in self.errors.items())]
        return "\n".join(lines)


def progress(second: int, figures: Figures) -> str:
    """Format the progress line for one second of load."""
    p99_ms = f"{figures.p99_ms:.2f}" if figures.operations_per_s else "-"
    return f"{second:5d} s {figures.operations_per_s:10,.0f}/s   p99 {p99_ms:>8} ms   errors {figures.errors:,}"


def _figures(interval: Interval, seconds: float) -> Figures:
    return Figures.of(interval.all_latencies(), interval.errors.total(), seconds)
