"""The stored figures of the benchmarks, and tables that show them. Each benchmark has one JSON file."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from string import Formatter
from typing import Any

from scripts.documents import table


@dataclass(frozen=True, slots=True)
class Result:
    """The figures of a benchmark, with the commit, date and machine of the run."""

    part: str
    commit: str
    date: str
    machine: str
    figures: dict[str, object]

    @classmethod
    def read_all(cls, folder: Path) -> dict[str, Result]:
        """Return the latest result of each part, by the part's name."""
        return {file.stem: cls(**json.loads(file.read_text())) for file in sorted(folder.glob("*.json"))}

    def write(self, folder: Path) -> None:
        """Store this result in place of the part's previous one."""
        (folder / f"{self.part}.json").write_text(json.dumps(asdict(self), indent=2) + "\n")

    def fill(self, template: str) -> str:
        """Insert the figures into a template. Raises LookupError if a figure is missing."""
        return _FigureFormatter().vformat(template, (), self.figures)


Results = Mapping[str, Result]
"""The latest result of each part, by the part's name."""

Row = tuple[str, ...]
"""The name of a part, followed by one template for each cell."""


@dataclass(frozen=True, slots=True)
class Measurements:
    """A table of figures, followed by the date, machine and command of the runs that produced them.

    A cell is a template in which `{name}` stands for a figure of the row's part, and `{name[0]}` for one element of a
    list.
    """

    head: Sequence[str]
    rows: Sequence[Row]
    note: str = ""
    """The template of a paragraph below the table. It is filled with the figures of the first row's part."""

    def render(self, results: Results) -> str:
        """Return the table and its provenance in Markdown, or the command to run if a part has no result yet."""
        if missing := dict.fromkeys(name for name, *_ in self.rows if name not in results):
            return f"Run `python -m scripts.report {' '.join(missing)}` to measure these figures."
        rows = [map(results[name].fill, templates) for name, *templates in self.rows]
        used = {name: results[name] for name, *_ in self.rows}
        note = results[self.rows[0][0]].fill(self.note)
        return "\n\n".join(filter(None, (table(self.head, rows), note, _provenance(used.values()))))


class _FigureFormatter(Formatter):
    """Formats 9462 as 9,462, and joins a list with slashes. The format `range` shows a list's minimum and maximum."""

    def format_field(self, value: Any, format_spec: str) -> str:
        if format_spec == "range":
            if min(value) == max(value):
                return self.format_field(value[0], "")
            return f"{self.format_field(min(value), '')} to {self.format_field(max(value), '')}"
        if isinstance(value, list):
            return " / ".join(self.format_field(each, format_spec) for each in value)
        if isinstance(value, int | float):
            return format(value, format_spec or ",")
        return str(value)


def _provenance(results: Iterable[Result]) -> str:
    runs = dict[tuple[str, str], list[str]]()
    for result in results:
        runs.setdefault((result.date, result.machine), []).append(result.part)
    return "\n".join(
        f"Measured on {date} with `python -m scripts.report {' '.join(names)}` ({machine})."
        for (date, machine), names in runs.items()
    )
