"""The result of searching for a seed that detects a seeded bug, and the report of such results."""

from collections.abc import Iterable
from dataclasses import asdict, dataclass
from time import perf_counter
from typing import Any

from tests.simulation.mutants.hunt import Kill, hunt
from tests.simulation.mutants.registry import MUTANTS, PENDING
from tests.simulation.tier import CRASH

GOALS = 24
"""The number of entries in the table of bugs that a good simulator must detect."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of one search, and the real time that it took."""

    kill: Kill
    wall_s: float

    @property
    def counts(self) -> bool:
        """Whether the simulator detected the bug."""
        return self.kill.seed is not None

    @property
    def text(self) -> str:
        """The result in one or two words."""
        if self.counts:
            return "killed"
        return "CRASHES" if CRASH in self.kill.others else "NOT FOUND"


def judge(name: str, seeds: Iterable[int]) -> Verdict:
    """Search `seeds` for one that detects the bug."""
    began = perf_counter()
    kill = hunt(name, seeds)
    return Verdict(kill, perf_counter() - began)


def published(verdicts: Iterable[Verdict]) -> list[dict[str, Any]]:
    """Return one row per bug. Real time is left out because it depends on the machine."""
    return [
        {**asdict(verdict.kill), "number": MUTANTS[verdict.kill.name].number, "verdict": verdict.text}
        for verdict in verdicts
    ]


def render(rows: Iterable[dict[str, Any]]) -> str:
    """Format the rows as a Markdown table."""
    rows = list(rows)
    killed = sum(row["verdict"] == "killed" for row in rows)
    goals = {row["number"] for row in rows if row["verdict"] == "killed"} - {None}
    lines = [
        f"{killed} of {len(rows)} seeded bugs killed; of the {GOALS} goals {len(goals)}, {len(PENDING)} are pending.",
        "",
        "| goal | bug | verdict | broken | seed | simulated s |",
        "|---:|---|---|---|---:|---:|",
    ]
    for row in rows:
        cells = (row["number"] or "", row["name"], row["verdict"], row["invariant"], row["seed"])
        lines.append(f"| {' | '.join(map(str, cells))} | {row['simulated_s']:,.0f} |")
    return "\n".join(lines)
