"""Counts the fault classes that fired, alone and in pairs, so that a broken injector is noticed."""

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import combinations
from math import comb

from tests.simulation.faults import Fault

REACHED = " reached"
"""The suffix of counters for a lowered limit that was reached."""
MET = "met "
"""The prefix of counters for a crash point that was passed."""
DEATH = "dies "
"""The prefix of counters for a crash point at which a process crashed."""


class Coverage:
    """The fault coverage of a tier whose plans can contain `faults`."""

    def __init__(self, faults: Iterable[Fault]) -> None:
        self.faults = sorted(faults, key=lambda fault: (int(fault.number[1:]), fault))
        self.fired: Counter[Fault] = Counter()
        """The number of times that each class fired."""
        self.runs: Counter[Fault] = Counter()
        """The number of runs in which each class fired."""
        self.pairs: Counter[tuple[Fault, Fault]] = Counter()
        """The number of runs in which both classes fired. Each pair is in the order of `faults`."""

    def add(self, counts: Mapping[str, int]) -> None:
        """Add the counters of one run."""
        fired = [fault for fault in self.faults if counts.get(fault)]
        self.fired.update({fault: counts[fault] for fault in fired})
        self.runs.update(fired)
        self.pairs.update(combinations(fired, 2))

    @property
    def never(self) -> list[Fault]:
        """The classes that never fired."""
        return [fault for fault in self.faults if not self.fired[fault]]

    @property
    def pairs_never(self) -> list[tuple[Fault, Fault]]:
        """The pairs of classes that never fired in the same run."""
        return [pair for pair in combinations(self.faults, 2) if not self.pairs[pair]]

    def rows(self) -> list[tuple[str, str, int, int]]:
        """Return the number, name, total count and number of runs of each class."""
        return [(fault.number, fault, self.fired[fault], self.runs[fault]) for fault in self.faults]

    def table(self) -> str:
        """Format the coverage as a table."""
        lines = [f"  {number:4} {name:22} {fired:>10,} in {runs:>7,} runs" for number, name, fired, runs in self.rows()]

        summary = f"  {len(self.pairs)} of {comb(len(self.faults), 2)} pairs of classes fired together"
        missing = ", ".join(" and ".join(pair) for pair in self.pairs_never[:5])
        if missing:
            summary += f"; missing pairs include: {missing}"
        return "\n".join([*lines, summary])
