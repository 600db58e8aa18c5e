"""The rows that ended: writing them, reading them, and removing what compaction has given up.

Rule 1: what a flush adds is a *run*, or a few: rows that ended one after the other, sorted by key and cut into blocks
(`blocks.py`). A run is known by the end revision of its last row. No revision is in two of them.
Rule 2: a run is never changed. But small ones are taken into the next, so that there are few to look a key up in: each
is taken into one that is half as large at least, so a row is written again a few times, the more often the smaller
flushes are.
Rule 3: a revision is looked up in every run that ended after it. A key's rows never overlap, so that one of them at
most was there at the revision.
Rule 4: a run is removed, block by block, once none of its rows can be read any more.
"""

from __future__ import annotations

import sqlite3
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from heapq import merge
from operator import itemgetter
from typing import Any, Final

from ostraka_server.store import blocks
from ostraka_server.store.blocks import COLUMNS, Block
from ostraka_server.store.checksums import Total
from ostraka_server.store.schema import remove
from ostraka_server.store.statements import insert, parts, transaction
from ostraka_server.values import PastFields, Row, row_of

RUN_ROWS_MAX = 32_768
"""To sort more of them at once would hold the interpreter's lock for more than 20 ms. A million rows are in some 30 to
120 places."""

MERGED_ROWS_MAX = 16_384
MERGED_BYTES_MAX = 16 << 20
"""No run is taken into another that would be larger."""

PAGES_MAX = 256
"""The number of free pages that one transaction releases. Each may be filled with the last page of the file."""

_KEY: Final = itemgetter(0)
_END: Final = itemgetter(5)


def append(connection: sqlite3.Connection, rows: Sequence[PastFields], before: Total, name: str) -> Total:
    """Add rows that ended, by ascending end, after all that are there; what the rows of `past` add up to now.

    Raises DamagedStore."""
    if not rows:
        return before
    earlier, gone = _taken(connection, rows, name)
    total = before.less(gone)
    (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
    for run in [[*earlier, *rows]] if earlier else _cut(rows):
        last = run[-1][5]
        by_key = sorted(run, key=_KEY)  # The sort is stable, so the rows of one key stay in order.
        cells = [blocks.sealed(last, block) for block in blocks.cut(by_key, page_bytes)]
        for part in parts(cells):
            insert(connection, f"INSERT INTO past ({COLUMNS})", part)
        total = total.plus(Total(len(run), sum(crc for *_, crc in cells)))
    return total


def _cut(rows: Sequence[PastFields]) -> Iterator[Sequence[PastFields]]:
    first = 0
    while first < len(rows):
        last = min(first + RUN_ROWS_MAX, len(rows)) - 1
        end = bisect_right(rows, rows[last][5], lo=last, key=_END)  # one revision may end more than fit
        yield rows[first:end]
        first = end


def _taken(connection: sqlite3.Connection, rows: Sequence[PastFields], name: str) -> tuple[list[PastFields], Total]:
    """The rows of the last runs, which go into the next one and are removed; and what they added up to."""
    taken: list[PastFields] = []
    gone = Total()
    size = sum(len(row[1]) for row in rows) if len(rows) < MERGED_ROWS_MAX else MERGED_BYTES_MAX
    while size < MERGED_BYTES_MAX:
        count = len(rows) + len(taken)
        run, run_rows, run_bytes = connection.execute(_LAST_RUN).fetchone()
        if (
            run is None
            or run_rows > 2 * count
            or run_rows + count > MERGED_ROWS_MAX
            or run_bytes > MERGED_BYTES_MAX - size
        ):
            break
        found = connection.execute(_BLOCKS_OF_RUN, (run,)).fetchall()
        taken[:0] = [row for cells in found for row in Block(cells, name).rows()]
        connection.execute("DELETE FROM past WHERE run = ?", (run,))
        gone = gone.plus(Total(sum(cells[3] for cells in found), sum(cells[5] for cells in found)))
        size += run_bytes
    return taken, gone


_LAST_RUN = """SELECT run, coalesce(sum(rows), 0), coalesce(sum(length(block)), 0) FROM past
WHERE run = (SELECT max(run) FROM past)"""

_BLOCKS_OF_RUN = f"SELECT {COLUMNS} FROM past WHERE run = ? ORDER BY key, end_revision"


def find(connection: sqlite3.Connection, key: bytes, revision: int, name: str) -> Row | None:
    """The row of `key` as of `revision`, if it ended since. Raises DamagedStore, sqlite3.Error."""
    with closing(connection.execute(_FIND, {"key": key, "revision": revision})) as found:
        for cells in found:
            row = Block(cells, name).find(key, revision)
            if row is not None:
                return row_of(row[:5])
    return None


@contextmanager
def scan(
    connection: sqlite3.Connection, start: bytes, end: bytes | None, revision: int, name: str, *, descending: bool
) -> Iterator[Iterator[Row]]:
    """Rows of `[start, end)` as of `revision`, ascending or `descending`. Within a transaction, or what is written
    meanwhile moves rows to other runs. Raises DamagedStore, sqlite3.Error."""
    with _runs(connection, start, end, revision, name, descending=descending) as runs:
        yield merge(*(_rows(run, descending=descending) for run in runs), key=_KEY, reverse=descending)


def count(connection: sqlite3.Connection, start: bytes, end: bytes | None, revision: int, name: str) -> int:
    """How many there are, else like `scan`."""
    with _runs(connection, start, end, revision, name, descending=False) as runs:
        return sum(len(alive) for run in runs for _, alive in run)


_RUNS = """
WITH RECURSIVE runs (run) AS (
    SELECT min(run) FROM past WHERE run > :revision
    UNION ALL SELECT (SELECT min(run) FROM past WHERE run > runs.run) FROM runs WHERE run IS NOT NULL
)"""
"""Those with rows that ended after a revision, and NULL."""

_FIND = f"""{_RUNS}
SELECT {", ".join(f"past.{column}" for column in COLUMNS.split(", "))} FROM runs CROSS JOIN past
ON past.run = runs.run AND (past.key, past.end_revision) = (
    SELECT key, end_revision FROM past AS later
    WHERE later.run = runs.run AND (later.key, later.end_revision) > (:key, :revision)
    ORDER BY key, end_revision LIMIT 1
)"""
"""Of each run the block that has the key's first row that ended after a revision, if there is one."""

_BLOCK_OF_END = """coalesce(
    (SELECT min(key) FROM past WHERE run = :run AND key >= :end), (SELECT max(key) FROM past WHERE run = :run)
)"""

_Run = Iterator[tuple[Block, list[int]]]
"""Its blocks, each with the places of those rows that are wanted."""


@contextmanager
def _runs(
    connection: sqlite3.Connection, start: bytes, end: bytes | None, revision: int, name: str, *, descending: bool
) -> Iterator[Sequence[_Run]]:
    """Each run as far as it has to do with `[start, end)`."""
    order = "DESC" if descending else "ASC"
    through = "" if end is None else f"AND key <= {_BLOCK_OF_END}"
    query = f"""SELECT {COLUMNS} FROM past WHERE run = :run AND key >= :start {through}
    ORDER BY key {order}, end_revision {order}"""
    bounds: dict[str, Any] = {"start": start, "end": end, "revision": revision}
    runs = connection.execute(f"{_RUNS} SELECT run FROM runs WHERE run IS NOT NULL", bounds).fetchall()
    with ExitStack() as stack:
        cursors = [stack.enter_context(closing(connection.execute(query, {**bounds, "run": run}))) for (run,) in runs]
        yield [_opened(cursor, start, end, revision, name) for cursor in cursors]


def _opened(found: Iterable[Any], start: bytes, end: bytes | None, revision: int, name: str) -> _Run:
    for cells in found:
        block = Block(cells, name)
        yield block, block.alive(start, end, revision)


def _rows(run: _Run, *, descending: bool) -> Iterator[Row]:
    for block, alive in run:
        for place in reversed(alive) if descending else alive:
            yield row_of(block.row(place)[:5])


def reclaim(connection: sqlite3.Connection, compact_revision: int, blocks_max: int, name: str) -> bool:
    """Delete up to `blocks_max` blocks of the runs that ended by `compact_revision`, in one transaction. Return whether
    more remain. Raises DamagedStore, sqlite3.Error."""
    with transaction(connection):
        next_one = connection.execute(
            """SELECT run, key, end_revision FROM past WHERE run <= ?
            ORDER BY run, key, end_revision LIMIT 1 OFFSET ?""",
            (compact_revision, blocks_max),
        ).fetchone()
        removed, bounds = "run <= ?", (compact_revision,)
        if next_one is not None:
            removed, bounds = "(run, key, end_revision) < (?, ?, ?)", next_one
        remove(connection, "past", "coalesce(sum(rows), 0)", removed, bounds, name)
    return next_one is not None


def release_pages(connection: sqlite3.Connection, pages: int) -> None:
    """Shorten the database by up to `pages` free pages. Raises sqlite3.Error."""
    for released in range(0, pages, PAGES_MAX):
        # The statement releases one page each time it is stepped, and `execute` would step it only once.
        connection.executescript(f"PRAGMA incremental_vacuum({min(pages - released, PAGES_MAX)})")
