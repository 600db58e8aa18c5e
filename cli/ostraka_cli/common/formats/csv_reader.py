"""Reads records from CSV files, as exported by spreadsheets. A header row names the `key` and `value` columns."""

import csv
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import TextIO

from ostraka_cli.common.formats.records import FIELDS, METADATA_FIELDS, BadFile

DELIMITERS = ",;\t|"
FIELD_CHARACTERS_MAX = 8 * 1024 * 1024
"""The maximum length of a key or value. A message to a node is limited to 8 MiB."""
PREAMBLE_LINES_MAX = 10  # Lines allowed before the header, such as a title.
LINE_CHARACTERS_MAX = 2 * FIELD_CHARACTERS_MAX + 1024
"""The maximum length of a CSV line. It is twice the limit of a field, because CSV doubles each quote."""

_RULE = re.compile(r"[-+:| ]*-[-+:| ]*")
_TABLE = "the file is a Markdown table or a similar drawn table, whose padding is ambiguous: save it as CSV"


def csv_documents(text: TextIO, warn: Callable[[str], None]) -> Iterator[tuple[int, dict[str, object]]]:
    """Yield the line number and the fields of each row, in the form of a JSON record.

    `warn` is called with a warning if columns are ignored. Raises BadFile if the input is malformed.
    """
    csv.field_size_limit(FIELD_CHARACTERS_MAX)
    lines = _Lines(text)
    header = _read_header(lines)
    if header is None:
        return
    if header.ignored:
        warn(f"ignoring columns other than key and value: {', '.join(header.ignored)}")
    header_end = lines.count
    rows = csv.reader(lines, delimiter=header.delimiter, skipinitialspace=header.has_spaces, strict=True)
    while True:
        line_number = lines.begin_record()
        try:
            cells = next(rows, None)
        except csv.Error as error:
            raise BadFile(
                line_number,
                f"invalid CSV: {error}; if a value contains quotes, enclose it in quotes and double the inner ones",
            ) from None
        if cells is None:
            return
        if header.delimiter == "|" and line_number == header_end + 1 and _RULE.fullmatch("|".join(cells)):
            raise BadFile(line_number, _TABLE)
        if any(cell.strip() for cell in cells):
            yield line_number, header.document(line_number, cells)


class _Lines:
    """Iterates over the lines of a text, counting them and enforcing the maximum line length."""

    def __init__(self, text: TextIO) -> None:
        self._text = text
        self.count = 0
        self._record_start: int | None = None
        """The number of the current record's first line, or None while the header is being read."""

    def begin_record(self) -> int:
        """Note that the next line starts a record, which may span several lines. Return that line's number."""
        self._record_start = self.count + 1
        return self._record_start

    def __iter__(self) -> Iterator[str]:
        return self

    def __next__(self) -> str:
        line = self._text.readline(LINE_CHARACTERS_MAX)
        if not line:
            raise StopIteration
        self.count += 1
        if len(line) == LINE_CHARACTERS_MAX:
            raise BadFile(
                self.count,
                f"the line is longer than {LINE_CHARACTERS_MAX >> 20} MiB, which exceeds the maximum record size; "
                "split the value across several keys",
            )

        is_inside_quotes = self._record_start is not None and self.count > self._record_start
        if is_inside_quotes:
            return line
        return line.removeprefix("\ufeff")  # Each of several concatenated files can have a byte-order mark.


@dataclass(frozen=True)
class _Header:
    """The header row, which determines the delimiter and the meaning of each column."""

    delimiter: str
    names: list[str]
    """The normalized name of each column."""
    has_spaces: bool
    """Whether a space follows each delimiter, and is not part of the next cell."""
    ignored: list[str]
    """The names of the unknown columns, as the file spells them."""

    def check(self, line_number: int, preamble: Mapping[int, str]) -> None:
        """Raise BadFile if a row of data precedes the header, or if the header repeats a column."""
        for number, title in preamble.items():
            # A title has one cell. Excel's line "sep=;" only announces the delimiter.
            filled_cells = [cell for cell in _cells(number, title, self.delimiter) if cell]
            if len(filled_cells) > 1 and not title.startswith("sep="):
                raise BadFile(
                    number,
                    f"{title[:40]!r} comes before the header on line {line_number}: a CSV file must start with its "
                    "header, so remove this row",
                )

        for name in FIELDS:
            if self.names.count(name) > 1:
                raise BadFile(line_number, f"two columns are named {name!r} in the CSV header: remove one of them")

    def document(self, line_number: int, cells: Sequence[str]) -> dict[str, object]:
        """Return the key and value fields of a row. Raises BadFile if the row is malformed."""
        if list(map(_name, cells)) == self.names:
            raise BadFile(
                line_number,
                "the CSV header is repeated: remove this line, or load a JSON file if the line "
                "is meant as a key and value",
            )

        unnamed = [cell for cell, name in zip_longest(cells, self.names) if cell and not name]
        if unnamed:
            raise BadFile(
                line_number,
                f"{unnamed[0]!r} is in a column with no CSV header: if a value contains {self.delimiter!r}, enclose "
                "it in quotes",
            )

        named_cells = zip(self.names, cells, strict=False)
        fields: dict[str, object] = {name: cell for name, cell in named_cells if name in FIELDS}
        for plain, encoded in (("key", "key_base64"), ("value", "value_base64")):
            if plain in fields and encoded in fields:
                if fields[plain] and fields[encoded]:
                    raise BadFile(line_number, f"the row fills both {plain!r} and {encoded!r}: leave one of them empty")
                unused = plain if fields[encoded] else encoded
                del fields[unused]
        if len(fields) < 2:
            raise BadFile(
                line_number,
                f"the row that starts with {cells[0][:40]!r} has too few columns: each row needs a key and a value",
            )
        return fields


def _read_header(lines: _Lines) -> _Header | None:
    """Consume all lines up to and including the header, and return it, or None if the file is empty.

    Raises BadFile if the header is missing or invalid.
    """
    preamble: dict[int, str] = {}  # The lines before the header, by their number.
    for line in filter(str.strip, lines):
        header = _parse_header(lines.count, line)
        if header is not None:
            header.check(lines.count, preamble)
            return header
        preamble[lines.count] = line.strip()
        if len(preamble) > PREAMBLE_LINES_MAX:
            break

    if not preamble:
        return None
    first = min(preamble)
    raise BadFile(
        first,
        f"{preamble[first][:40]!r} is neither JSON nor a CSV header; a CSV file needs a header with the "
        "columns key and value",
    )


def _parse_header(line_number: int, line: str) -> _Header | None:
    """Return the line as a header, or None if no delimiter gives it a key column and a value column."""
    for delimiter in DELIMITERS:
        cells = _cells(line_number, line, delimiter)
        names = list(map(_name, cells))
        has_key = "key" in names or "key_base64" in names
        has_value = "value" in names or "value_base64" in names
        if has_key and has_value:
            if delimiter == "|" and " |" in line:
                raise BadFile(line_number, _TABLE)
            return _Header(
                delimiter=delimiter,
                names=names,
                has_spaces=all(cell.startswith(" ") for cell in cells[1:]),
                ignored=[cell.strip() for cell in cells if _name(cell) not in ("", *FIELDS, *METADATA_FIELDS)],
            )
    return None


def _name(cell: str) -> str:
    """Normalize a column name, so that case and spacing do not matter."""
    return cell.strip().casefold().replace(" ", "_")


def _cells(line_number: int, line: str, delimiter: str) -> list[str]:
    """Split a single line into cells. Raises BadFile if it is invalid, for example because a cell is too long."""
    try:
        return next(csv.reader([line], delimiter=delimiter), [])
    except csv.Error as error:
        raise BadFile(
            line_number, f"invalid CSV: {error}; a CSV file needs a header with the columns key and value"
        ) from None
