"""Derives ratios from the figures of the survey, and formats them as Markdown."""

from collections.abc import Iterable, Mapping, Sequence
from statistics import median

from bench.comparison import OSTRAKA, Rounds, number
from bench.survey.catalog import CONSTANT, ETCD, LINEAR, Row, rows
from bench.survey.stopwatch import CLIENT, NODES, WALL

BASELINE = "baseline"
OTHER = "other version"
CPU = "CPU ms"
"""The CPU time of the nodes and the client together, at the large size."""
SMALL_CPU = "small CPU ms"

LARGE_GAP = 3
GROWTH_MAX = {CONSTANT: 2.5, LINEAR: 18}
"""The growth that is reported as too fast, by the growth that a row requires. The margin covers the noise."""

HEADINGS = (
    *("Row", "Wall (ms)", "Nodes' CPU (ms)", "Client's CPU (ms)", "Growth (required)"),
    *("Baseline", "CPU / baseline", "CPU / other version"),
)
TITLES = {
    "keys": "Many or large keys",
    "ranges": "Ranges, folders and history",
    "caches": "Loading a cache",
    "transactions": "Transaction functions",
    "watches": "Watches",
    "leases": "Leases",
    "locks": "Locks, elections and semaphores",
    "rpcs": "Plain gRPC",
    "etcd": "etcd's API",
    "pages": "Metrics and probes",
    "commands": "Commands, with the start of Python",
    "starts": "Restarts of nodes",
}
"""The groups that have rows on etcd."""


def ratio(rounds: Rounds, side: str = OSTRAKA, base: str = BASELINE) -> float | None:
    """Return the median CPU time of one side divided by that of another, if both were measured."""
    return _divided(rounds.get(side, {}).get(CPU), rounds.get(base, {}).get(CPU))


def details(row: Row, rounds: Rounds) -> str:
    """Return a row's line in the table with `HEADINGS`."""
    own = rounds.get(OSTRAKA, {})
    if CPU not in own:
        return line([row.name, "failed"])

    growth = _divided(own[CPU], own.get(SMALL_CPU))
    remark = ", too fast" if growth is not None and growth > GROWTH_MAX[row.growth] else ""
    times = [f"{median(own[figure]):,.0f}" for figure in (WALL, NODES, CLIENT)]
    ratios = [_cell(ratio(rounds, base=base)) for base in (BASELINE, OTHER)]
    return line([row.name, *times, f"{_cell(growth)} ({row.growth}){remark}", row.baseline, *ratios])


def by_group(loads: Mapping[str, Rounds], side: str = OSTRAKA) -> list[list[str]]:
    """Return the cells of a table of the CPU time relative to etcd: rows, median, highest, and rows far above."""
    catalog = rows()
    found = [(catalog[name], ratio(rounds, side)) for name, rounds in loads.items() if name in catalog]
    ratios = [(row, value) for row, value in found if value is not None and row.baseline == ETCD]

    groups = {title: [value for row, value in ratios if row.group == group] for group, title in TITLES.items()}
    groups["All that start no process"] = [value for row, value in ratios if not row.starts_processes]
    return [[title, *_statistics(values)] for title, values in groups.items() if values]


def group_headings() -> list[str]:
    return ["CPU time relative to etcd", "Operations", "Median", "Highest", f"Above {LARGE_GAP}"]


def header(headings: Sequence[str]) -> str:
    return f"{line(headings)}\n{line('---' for _ in headings)}"


def line(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |"


def _statistics(ratios: Sequence[float]) -> list[str]:
    far_above = sum(value > LARGE_GAP for value in ratios)
    return [str(len(ratios)), number(median(ratios)), number(max(ratios)), str(far_above)]


def _divided(times_ms: Sequence[float] | None, others_ms: Sequence[float] | None) -> float | None:
    """Divide two medians. Times below 1 ms count as 1 ms, because they are mostly noise."""
    return max(median(times_ms), 1) / max(median(others_ms), 1) if times_ms and others_ms else None


def _cell(value: float | None) -> str:
    return "" if value is None else number(value)
