"""Renders the stored results of the soak as Markdown. A figure that was not measured is left out."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from string import Formatter
from typing import Any

from scripts.results import Part, Result

Results = Mapping[str, Result]
"""The latest result of each part, by the part's name."""

Row = tuple[str, ...]
"""The name of a part, followed by one template for each cell."""


@dataclass(frozen=True, slots=True)
class Measurements:
    """A table of figures, followed by the date, machine and command of the runs that produced them.

    A cell is a template in which `{name}` stands for a figure of the row's part, and `{name[0]}` for one element of a
    list. A row is left out if its part has not reported all of the row's figures.
    """

    head: Sequence[str]
    rows: Sequence[Row]

    def render(self, results: Results) -> str:
        """Return the table and its provenance in Markdown."""
        rows, used = [], dict[str, Result]()
        for name, *templates in self.rows:
            if name in results and (cells := _fill(templates, results[name])):
                rows.append(cells)
                used[name] = results[name]
        return f"{table(self.head, rows)}\n\n{_provenance(used.values())}" if rows else "Not measured yet."


def soak(parts: Iterable[Part], results: Results) -> str:
    """Render the long-running tests with their latest results. Benchmarks are left out."""
    rows = []
    for part in parts:
        if not part.summary:
            continue
        if result := results.get(part.name):
            latest = [_summary(part, result), result.date, f"{result.outcome.minutes:.1f}"]
        else:
            latest = ["Not run yet", "", ""]
        rows.append([f"`{part.name}`", part.description, *latest])
    return table(("Part", "Test", "Latest run", "Date", "Minutes:"), rows)


def headlines(results: Results) -> str:
    """Render the README's figures, and say what they compare."""
    throughput = Measurements(
        ("500 callers, 128-byte values", "Ostraka, Python SDK (batched):", "etcd 3.5, Go client (unbatched):"),
        [
            ("etcd-get-500", "Linearizable gets/s", "{ostraka/s}", "{etcd/s}"),
            ("etcd-put-500", "Puts/s", "{ostraka/s}", "{etcd/s}"),
        ],
    )
    paragraphs = [
        throughput.render(results),
        "This compares a batching client with an unbatched one: Ostraka's SDK combines concurrent calls into one "
        "message, while etcd's client sends one RPC per call.",
    ]
    unary = results.get("single-calls")
    if unary and (ratios := _fill([f"{{{load}, 100 callers, a second[1]}}" for load in ("get", "put")], unary)):
        gets, puts = (f"{float(cell.partition('(')[2].rstrip(')')):.0%}" for cell in ratios)
        paragraphs[-1] += (
            f" With one RPC per call and 100 callers, Ostraka reaches {gets} of etcd's get rate and {puts} of its "
            f"put rate ({unary.date})."
        )
    killed = results.get("kill-leader")
    if killed and killed.outcome.passed:
        template = (
            "When the leader was killed {rounds} times under load, writes paused for at most {longest gap s} s, and "
            f"none of {{acknowledged writes}} acknowledged writes was lost ({killed.date})."
        )
        paragraphs += _fill([template], killed) or []
    return "\n\n".join(paragraphs)


def table(head: Sequence[str], rows: Iterable[Iterable[str]]) -> str:
    """Render a Markdown table. A heading that ends in a colon marks a right-aligned column."""
    rules = "|".join("---:" if name.endswith(":") else "---" for name in head)
    lines = [[name.removesuffix(":") for name in head], *([cell.replace("|", "/") for cell in row] for row in rows)]
    first, *others = (f"| {' | '.join(line)} |" for line in lines)
    return "\n".join((first, f"|{rules}|", *others))


class _FigureFormatter(Formatter):
    """Formats 9462 as 9,462, and joins a list with slashes. The format `range` shows a list's minimum and maximum."""

    def format_field(self, value: Any, format_spec: str) -> str:
        if format_spec == "range":
            return f"{self.format_field(min(value), '')} to {self.format_field(max(value), '')}"
        if isinstance(value, list):
            return " / ".join(self.format_field(each, format_spec) for each in value)
        if isinstance(value, int | float):
            return format(value, format_spec or ",")
        return str(value)


_FORMATTER = _FigureFormatter()


def _fill(templates: Iterable[str], result: Result) -> list[str] | None:
    """Insert the result's figures into the templates. Return None if a figure is missing."""
    try:
        return [_FORMATTER.vformat(template, (), result.outcome.figures) for template in templates]
    except LookupError:
        return None


def _summary(part: Part, result: Result) -> str:
    """Describe a test run. A failure is always marked, and shows the raw figures if the run ended early."""
    figures = result.outcome.figures.items()
    raw = "; ".join(f"{name}: {_FORMATTER.format_field(value, '')}" for name, value in figures)
    (text,) = _fill([part.summary], result) or [raw]
    return text if result.outcome.passed else f"**Failed:** {text}"


def _provenance(results: Iterable[Result]) -> str:
    runs = dict[tuple[str, str], list[str]]()
    for result in results:
        runs.setdefault((result.date, result.machine), []).append(result.part)
    return "\n".join(
        f"Measured on {date} with `python -m scripts.soak {' '.join(names)}` ({machine})."
        for (date, machine), names in runs.items()
    )
