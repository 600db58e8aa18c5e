"""Runs a campaign of many seeds, summarizes it, and repeats a sample to check determinism."""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from enum import StrEnum
from itertools import count

from tests.simulation.coverage import Coverage
from tests.simulation.paths import PATHS
from tests.simulation.subject import Subject
from tests.simulation.tier import Outcome
from tests.simulation.workers import Task, TaskResult, run_tasks

SAMPLED_EVERY = 50
"""One run in 50 (2 %) is repeated."""


class Summary:
    """The totals of a series of runs."""

    def __init__(self, subject: Subject) -> None:
        self.subject = subject
        self.runs = 0
        self.simulated_s = 0.0
        self.cpu_s = 0.0
        self.counts: Counter[str] = Counter()
        self.coverage = Coverage(subject.the_tier.faults)
        self.failed: list[Outcome] = []
        self.repeated = 0
        self.unrepeatable: list[int] = []
        """The seeds whose event hash differed in another process."""
        self._hash = hashlib.blake2b(digest_size=8)

    def add(self, result: TaskResult) -> None:
        """Add a run. `digest` depends on the order of the calls."""
        outcome = result.outcome
        self.runs += 1
        self.simulated_s += outcome.simulated_s
        self.cpu_s += result.cpu_s
        self.counts.update(outcome.counts)
        self.coverage.add(outcome.counts)
        self._hash.update(outcome.digest.encode())
        if outcome.failure is not None:
            self.failed.append(outcome)

    @property
    def passed(self) -> bool:
        """Whether no invariant was violated and every repeated run had the same event hash."""
        return not self.failed and not self.unrepeatable

    @property
    def missed(self) -> list[str]:
        """The fault classes that never fired, and the paths of the tier that no run reached."""
        unreached = [path for path in PATHS.get(self.subject.tier, ()) if not self.counts[path]]
        return [*self.coverage.never, *unreached]

    @property
    def digest(self) -> str:
        """One hash over the event hashes of all runs."""
        return self._hash.hexdigest()

    @property
    def hours(self) -> float:
        """The simulated time in cluster-hours."""
        return self.simulated_s / 3600

    def figures(self) -> dict[str, object]:
        """Return the figures for the JSON output."""
        figures = {
            "seeds": self.runs,
            "cluster-hours": round(self.hours, 2),
            "failed": len(self.failed),
            "repeated": self.repeated,
            "not repeatable": len(self.unrepeatable),
            "times real time a core": round(self.simulated_s / self.cpu_s),
            "classes fired": f"{len(self.coverage.faults) - len(self.coverage.never)}/{len(self.coverage.faults)}",
            "missed": self.missed,
        }
        return {f"{self.subject.tier} {name}": value for name, value in figures.items()}

    def text(self, real_s: float) -> str:
        """Format the summary of a campaign that took `real_s` seconds."""
        other_names = sorted(name for name in self.counts if name not in self.coverage.faults)
        others = ", ".join(f"{name} {self.counts[name]:,}" for name in other_names)
        missed = ", ".join(self.missed) or "nothing"
        lines = [self.coverage.table(), f"  also: {others}", f"  missed: {missed}"]

        if self.unrepeatable:
            lines.append(f"different event hashes in another process: seeds {self.unrepeatable}")
        lines.append(
            f"{self.subject.tier}: {self.runs:,} seeds, {len(self.failed)} failed, {self.repeated} repeated; "
            f"{self.hours:.2f} hours simulated in {real_s:.1f} s, "
            f"{self.simulated_s / self.cpu_s:.0f} times real time on each core"
        )
        lines.append(f"event hash {self.digest}")
        return "\n".join(lines)


class Unit(StrEnum):
    """The unit of a campaign's size."""

    SEEDS = "seeds"
    HOURS = "cluster-hours"
    CPU_MINUTES = "CPU-minutes"


@dataclass(frozen=True, slots=True)
class Size:
    """The size at which a campaign ends."""

    amount: float
    unit: Unit

    def seeds(self, first: int) -> Iterable[int]:
        """Return the seeds from `first` on. They are unbounded unless the unit is seeds."""
        return range(first, first + int(self.amount)) if self.unit is Unit.SEEDS else count(first)

    def done(self, summary: Summary) -> float:
        """Return the progress so far, in this size's unit."""
        match self.unit:
            case Unit.SEEDS:
                return summary.runs
            case Unit.HOURS:
                return summary.hours
            case Unit.CPU_MINUTES:
                return summary.cpu_s / 60


def campaign(
    subject: Subject,
    size: Size,
    *,
    first: int = 0,
    processes: int | None = None,
    progress: Callable[[Summary], object] = lambda summary: None,
) -> Summary:
    """Run the seeds from `first` on, and then repeat a sample of them. `progress` is called after each run."""
    summary = Summary(subject)
    sample = dict[int, str]()

    def tasks(seeds: Iterable[int]) -> Iterator[Task]:
        return (Task(subject, seed) for seed in seeds)

    with closing(run_tasks(tasks(size.seeds(first)), processes, hash_seed=1)) as runs:
        for result in runs:
            summary.add(result)
            progress(summary)
            if (summary.runs - 1) % SAMPLED_EVERY == 0:
                sample[result.outcome.plan.seed] = result.outcome.digest
            if size.done(summary) >= size.amount:
                break

    # Another string hash seed exposes a run that depends on the order of a set.
    for result in run_tasks(tasks(sample), processes, hash_seed=2):
        seed = result.outcome.plan.seed
        summary.repeated += 1
        if result.outcome.digest != sample[seed]:
            summary.unrepeatable.append(seed)
    return summary
