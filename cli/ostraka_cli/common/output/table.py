"""Lays out tables so that they are aligned, compact, and readable in a narrow terminal.

rich only measures and cuts the cells. Its `Table` would crop the columns that do not fit, and is much slower.
"""

import re
from bisect import bisect
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import zip_longest

from rich.cells import cell_len, chop_cells

GAP = "  "
INDENT = "    "  # Indents the columns that move to a second line because the terminal is too narrow.
BREAKABLE_WIDTH_MIN = 10  # The minimum width of a column whose words may be broken.
ALIGNED_WIDTH_MAX = 4000  # Alignment after a cell that is wider than this would not help a reader.

# In a file or pipe, the padding of a column is limited to a multiple of its text, plus an allowance for each cell.
_PADDING_PER_CHARACTER = 2
_PADDING_PER_CELL = 40

_ADDRESS = re.compile(r"[^\s:]:\d{1,5}\W?$")
"""Matches a word that ends in a port, with or without a punctuation mark after it."""


@dataclass(frozen=True, slots=True)
class Column:
    """A table column. The first cell is the heading."""

    cells: Sequence[str]
    right: bool = False
    """Whether the column is right-aligned, as numbers are."""
    breakable: bool = False
    """Whether a long word may be broken across lines, unless it is an address. Otherwise lines break between words."""
    width: int = 0

    def narrowest(self, terminal_width: int) -> int:
        """Return the smallest width in which the column can be shown."""
        words = [word for cell in self.cells for word in cell.split(" ")]
        longest = max(map(cell_len, words))
        if not self.breakable:
            return longest
        addresses = (cell_len(word) for word in words if _ADDRESS.search(word))
        fitting = [length for length in addresses if length <= terminal_width - len(INDENT)]
        return max([min(longest, BREAKABLE_WIDTH_MIN), *fitting])


def aligned(columns: Sequence[Column]) -> Iterator[str]:
    """Yield the rows of a table for a file or pipe. Each row is one line, however long it is."""
    columns = [replace(column, width=_aligned_width(column.cells)) for column in columns]
    for cells in zip(*(column.cells for column in columns), strict=True):
        yield _line(columns, cells)


def _aligned_width(cells: Sequence[str]) -> int:
    """Return the width of the widest cell, or a smaller width if the column would be mostly padding.

    Otherwise a single 100 kB value would make every line that long. A cell that exceeds the width shifts the rest of
    its row to the right.
    """
    widths = sorted(map(cell_len, cells))
    padding_max = _PADDING_PER_CHARACTER * sum(widths) + _PADDING_PER_CELL * len(widths)
    padding = 0
    width = 0
    for narrower_cells, cell_width in enumerate(widths):
        # Widening the column to this cell pads all cells that are narrower.
        padding += narrower_cells * (cell_width - width)
        if padding > padding_max or cell_width > ALIGNED_WIDTH_MAX:
            break
        width = cell_width
    return width


def fitted(columns: Sequence[Column], width: int, optional: Sequence[str] = ()) -> Iterator[str]:
    """Yield the rows of a table for a terminal of the given width. A row may span several lines.

    If the table is too wide, the columns with the `optional` headings are left out, and then long cells are wrapped.
    If the columns still do not fit, the last ones are placed below the first ones.
    """
    columns = [replace(column, width=max(map(cell_len, column.cells))) for column in columns]
    for heading in optional:
        if _total_width(columns) > width:
            columns = [column for column in columns if column.cells[0] != heading]

    if _total_width(columns) > width:
        columns = _narrowed(columns, width)
    bands = _bands(columns, width)
    for row in range(len(columns[0].cells)):
        lines = []
        for number, band in enumerate(bands):
            wrapped = [_wrapped(column.cells[row], column.width) for column in band]
            indent = INDENT if number else ""
            lines += [indent + _line(band, cells) for cells in zip_longest(*wrapped, fillvalue="")]
        yield "\n".join(lines)


def _total_width(columns: Sequence[Column]) -> int:
    return sum(column.width for column in columns) + len(GAP) * (len(columns) - 1)


def _narrowed(columns: Sequence[Column], width: int) -> list[Column]:
    """Narrow the widest columns just enough to fit `width`, but not below their minimum widths."""
    minimums = [min(column.width, column.narrowest(width)) for column in columns]

    # `bisect` counts the caps on a column's width with which the table fits. They start at 1, so that count is also
    # the largest such cap.
    caps = range(1, width + 1)
    widest = bisect(caps, width, key=lambda cap: _total_width(_capped(columns, minimums, cap)))
    if widest == 0:  # The table needs several bands, so each column only has to fit into an indented one.
        widest = width - len(INDENT)
    return _capped(columns, minimums, widest)


def _capped(columns: Sequence[Column], minimums: Sequence[int], cap: int) -> list[Column]:
    return [
        replace(column, width=max(minimum, min(column.width, cap)))
        for column, minimum in zip(columns, minimums, strict=True)
    ]


def _bands(columns: Sequence[Column], width: int) -> list[list[Column]]:
    """Divide a table's columns into groups that are printed below each other, so that each fits in `width`."""
    bands = [[columns[0]]]
    for column in columns[1:]:
        indent = len(INDENT) if len(bands) > 1 else 0
        if indent + _total_width([*bands[-1], column]) <= width:
            bands[-1].append(column)
        else:
            bands.append([column])
    return bands


def _wrapped(cell: str, width: int) -> list[str]:
    """Wrap a cell into lines of at most `width` characters, breaking between words if possible."""
    if cell_len(cell) <= width:
        return [cell]
    lines = [""]
    for word in cell.split(" "):
        longer = f"{lines[-1]} {word}" if lines[-1] else word
        if cell_len(longer) <= width:
            lines[-1] = longer
        else:
            if not lines[-1]:
                lines.pop()
            lines += chop_cells(word, width)
    return lines


def _line(columns: Sequence[Column], cells: Sequence[str]) -> str:
    padded = []
    for column, cell in zip(columns, cells, strict=True):
        padding = " " * (column.width - cell_len(cell))
        padded.append(padding + cell if column.right else cell + padding)
    return GAP.join(padded).rstrip(" ")
