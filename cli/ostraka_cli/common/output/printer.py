"""The parts of a command's text report, and the function that prints them. Commands call `Session.print`."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from ostraka_cli.common.output.console import note, printable, write, write_table, write_text


@dataclass(frozen=True, slots=True)
class Table:
    """A table in a report. `write_table` describes its layout."""

    columns: Sequence[str]
    rows: Iterable[Sequence[object]]
    breakable: Collection[str] | None = None
    hidden: Collection[str] = ()
    """The columns to leave out, although the rows have cells for them."""
    optional: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Note:
    """A remark on a report. It goes to standard error, so that scripts do not read it as a row of a table."""

    text: str


type Report = Iterable[str | bytes | Table | Note]
"""A result as text. A `str` is a line for people, in the encoding of the output. Bytes are written unchanged."""


def write_report(report: Report) -> None:
    """Print the parts of a report in order."""
    for part in report:
        match part:
            case str():
                write_text(f"{part}\n")
            case bytes():
                write(part)
            case Note():
                note(printable(part.text))
            case Table():
                shown = [index for index, name in enumerate(part.columns) if name not in part.hidden]
                rows = ([row[index] for index in shown] for row in part.rows)
                write_table([part.columns[index] for index in shown], rows, part.breakable, part.optional)
