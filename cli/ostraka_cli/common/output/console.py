"""Writes the output of commands: raw bytes, JSON, and text that is safe to display on any terminal."""

import json
import os
import re
import shutil
import sys
from collections.abc import Collection, Iterable, Sequence

import click

from ostraka._util.parsing.text import CONTROL_CLASS
from ostraka_cli.common.formats.records import encode_json
lazy from ostraka_cli.common.output.table import Column, aligned, fitted

_CONTROL = re.compile(CONTROL_CLASS)
_CONTROL_IN_LINES = re.compile(rf"(?!\r?\n|\t){CONTROL_CLASS}")


def write(data: bytes) -> None:
    """Write bytes to standard output unchanged."""
    sys.stdout.buffer.write(data)


def write_text(text: str) -> None:
    """Write text for people to standard output. Characters that its encoding lacks are escaped."""
    write(_for_terminal(text))


def note(text: str) -> None:
    """Print a message on standard error. All messages pass through here, so that none can control the terminal."""
    click.echo(_CONTROL_IN_LINES.sub(_escape, text), err=True)


def warn(text: str) -> None:
    """Print a warning on standard error."""
    note(f"warning: {text}")


def value_line(data: bytes) -> bytes:
    """Return a value and a newline. Control characters are escaped only if standard output is a terminal."""
    if sys.stdout.isatty():
        data = _for_terminal(_text(data, _CONTROL_IN_LINES))
    return data + b"\n"


def key_line(data: bytes) -> bytes:
    """Return a key and a newline. If standard output is a terminal, all control characters in the key are escaped."""
    if sys.stdout.isatty():
        data = _for_terminal(printable(data))
    return data + b"\n"


def write_json(document: object) -> None:
    """Write `document` as one line of JSON in UTF-8."""
    write(escape_json(encode_json(document)) + b"\n")


def escape_json(document: bytes) -> bytes:
    """Return equivalent JSON in which the characters that a terminal would interpret are escaped."""
    text = document.decode()
    return document if text.isprintable() else _CONTROL.sub(_json_escape, text).encode()


def _json_escape(match: re.Match[str]) -> str:
    character = match[0]
    if character == "\n":  # JSON has a literal newline only outside its strings, where it ends a record.
        return character
    return json.dumps(character).strip('"')


def printable(data: bytes | str) -> str:
    """Return `data` as one line of text, with escapes such as `\\x1b` for control characters and invalid UTF-8."""
    return _text(data if isinstance(data, bytes) else data.encode(errors="surrogateescape"), _CONTROL)


def _text(data: bytes, control: re.Pattern[str]) -> str:
    return control.sub(_escape, data.decode("utf-8", "backslashreplace"))


def _escape(match: re.Match[str]) -> str:
    code = ord(match[0])
    return f"\\x{code:02x}" if code < 0x100 else match[0].encode("ascii", "backslashreplace").decode()


def _for_terminal(text: str) -> bytes:
    return text.encode(sys.stdout.encoding, "backslashreplace")


def write_table(
    columns: Sequence[str],
    rows: Iterable[Sequence[object]],
    breakable: Collection[str] | None = None,
    optional: Sequence[str] = (),
    *,
    is_continued: bool = False,
) -> None:
    """Write an aligned table. Cells are formatted with `str`, and numeric columns are right-aligned.

    In a narrow terminal, cells wrap between words. Words are broken only in the `breakable` columns, by default all.
    An address that fits the terminal is never broken. Before any cell is wrapped, the `optional` columns are left out,
    in that order. A file or pipe receives all columns, and no heading if the table `is_continued` from an earlier call.
    """
    rows = list(rows)
    table = []
    for index, name in enumerate(columns):
        cells = [row[index] for row in rows]
        is_numeric = bool(rows) and all(isinstance(cell, int) or cell == "" for cell in cells)
        is_breakable = not is_numeric and (breakable is None or name in breakable)
        # Characters that the output's encoding lacks are escaped now, because that changes the width of a cell.
        texts = [_for_terminal(str(cell)).decode(sys.stdout.encoding) for cell in (name, *cells)]
        table.append(Column(texts, right=is_numeric, breakable=is_breakable))

    if sys.stdout.isatty():
        lines = list(fitted(table, shutil.get_terminal_size().columns, optional))
        if os.environ.get("TERM", "dumb") != "dumb":
            lines[0] = click.style(lines[0], bold=True)
    else:
        lines = list(aligned(table))
        if is_continued:
            del lines[0]
    sys.stdout.write("\n".join([*lines, ""]))
    sys.stdout.flush()
