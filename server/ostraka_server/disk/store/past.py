"""Writes, reads and reclaims old row versions, which are rows that were replaced or deleted.

Rule 1: A flush adds one or a few *runs*. A run holds versions with consecutive end revisions, sorted by key and divided
into blocks (see `blocks.py`). It is identified by its highest end revision. An end revision never spans two runs.
Rule 2: A block is never modified, but a small run is merged into the next one, so that a lookup has few runs to search.
It is merged only with a run of at least half its size. A version is thus rewritten a few times, more often if flushes
are small.
Rule 3: A read at a revision searches every run that ends after that revision. The versions of a key never overlap, so
at most one of them was current at the revision.
Rule 4: A run is removed, block by block, once compaction has made all its versions garbage. On a full disk, single
blocks of garbage are removed from the next run too.
Rule 5: A version only ever moves to a later run, so a scan of the runs in ascending order may continue after a flush.
"""

from __future__ import annotations

import sqlite3
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from heapq import merge
from operator import itemgetter
from typing import Any, Final

from ostraka_server.disk.store import blocks
from ostraka_server.disk.store.blocks import COLUMNS, Block
from ostraka_server.disk.store.checksums import Total
from ostraka_server.disk.store.schema import remove
from ostraka_server.disk.store.statements import insert, parts, transaction
from ostraka_server.runner import with_pauses
from ostraka_server.values import END, PastCursor, PastFields, Row, row_of

RUN_ROWS_MAX = 32_768
"""The maximum number of old versions in a run, which is a sorted sequence that is written together.

Sorting more rows would hold the GIL for over 20 ms. One million versions occupy about 30 to 120 runs.
"""

MERGED_ROWS_MAX = 16_384
MERGED_BYTES_MAX = 16 << 20
"""The maximum size of a merged run, which is a sorted sequence of old row versions in the store."""

PAGES_MAX = 256
"""The maximum number of free SQLite pages that one transaction returns to the file system."""

_KEY: Final = itemgetter(0)
_END: Final = itemgetter(END)
_LAST_REVISION: Final = (1 << 63) - 1


def append(connection: sqlite3.Connection, rows: Sequence[PastFields], before: Total, name: str) -> Total:
    """Append old row versions to the store, and return the new row count and CRC sum of their table.

    `before` holds the previous count and sum. `rows` must be sorted by the revision at which they ended, and must have
    ended after all stored versions. Raises DamagedStore.
    """
    if not rows:
        return before
    earlier, gone = _take_runs_to_merge(connection, rows, name)
    total = before.less(gone)
    (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
    for run in [[*earlier, *rows]] if earlier else _cut(rows):
        last = run[-1][END]
        by_key = sorted(run, key=_KEY)  # The sort is stable, so the rows of one key stay in order.
        cells = [blocks.sealed(last, block) for block in with_pauses(blocks.cut(by_key, page_bytes))]
        for part in parts(cells):
            insert(connection, f"INSERT INTO past ({COLUMNS})", part)
        total = total.plus(Total(len(run), sum(crc for *_, crc in cells)))
    return total


def _cut(rows: Sequence[PastFields]) -> Iterator[Sequence[PastFields]]:
    first = 0
    while first < len(rows):
        last = min(first + RUN_ROWS_MAX, len(rows)) - 1
        end = bisect_right(rows, rows[last][END], lo=last, key=_END)  # Never split an end revision across runs.
        yield rows[first:end]
        first = end


def _take_runs_to_merge(
    connection: sqlite3.Connection, rows: Sequence[PastFields], name: str
) -> tuple[list[PastFields], Total]:
    """Remove the newest small runs (sorted sequences) of old row versions, to merge them with `rows`.

    Return the removed versions, and their count and CRC sum.
    """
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
        taken[:0] = [row for cells in with_pauses(found) for row in Block(cells, name).rows()]
        connection.execute("DELETE FROM past WHERE run = ?", (run,))
        gone = gone.plus(Total(sum(cells[3] for cells in found), sum(cells[5] for cells in found)))
        size += run_bytes
    return taken, gone


_LAST_RUN = """SELECT run, coalesce(sum(rows), 0), coalesce(sum(length(block)), 0) FROM past
WHERE run = (SELECT max(run) FROM past)"""

_BLOCKS_OF_RUN = f"SELECT {COLUMNS} FROM past WHERE run = ? ORDER BY key, end_revision"


def find(connection: sqlite3.Connection, key: bytes, revision: int, name: str) -> Row | None:
    """Return the old version of `key` that was current at `revision`, or None. Raises DamagedStore, sqlite3.Error."""
    with closing(connection.execute(_FIND, {"key": key, "revision": revision})) as found:
        for cells in found:
            row = Block(cells, name).find(key, revision)
            if row is not None:
                return row_of(row[:END])
    return None


@contextmanager
def scan(
    connection: sqlite3.Connection, start: bytes, end: bytes | None, revision: int, name: str, *, descending: bool
) -> Iterator[Iterator[Row]]:
    """Provide an iterator over the old versions in `[start, end)` that were current at `revision`, in key order.

    Call this inside a transaction, because a concurrent flush could otherwise move versions to another run. Raises
    DamagedStore, sqlite3.Error.
    """
    with _runs(connection, start, end, revision, name, descending=descending) as runs:
        yield merge(*(_rows(run, descending=descending) for run in runs), key=_KEY, reverse=descending)


def count(connection: sqlite3.Connection, start: bytes, end: bytes | None, revision: int, name: str) -> int:
    """Count the old row versions in `[start, end)` that were current at `revision`.

    Call this inside a transaction. Raises DamagedStore, sqlite3.Error.
    """
    with _runs(connection, start, end, revision, name, descending=False) as runs:
        return sum(len(alive) for run in runs for _, alive in run)


def changed(
    connection: sqlite3.Connection,
    start: bytes,
    end: bytes | None,
    after: int,
    through: int,
    cursor: PastCursor | None,
    name: str,
) -> tuple[list[PastFields], PastCursor | None]:
    """Read one block, and return its versions in `[start, end)` that were written or ended in `(after, through]`.

    Also return the cursor for the next call, or None if no block is left. The first call passes None. Flushes between
    the calls only move versions to later runs, so a version may be returned twice but is never skipped. Raises
    DamagedStore, sqlite3.Error.
    """
    cursor = cursor or (after + 1, start, after)  # The versions of a key that ended by `after` are skipped.
    cells = connection.execute(_NEXT_BLOCK, cursor).fetchone()
    if cells is None:
        return [], None
    block, (run, key, end_revision) = Block(cells, name), cells[:3]
    if key < start:  # This is the first block of another run.
        return [], (run, start, after)
    is_key_done = block.last_mod_revision > through  # The key's remaining versions are newer still.
    if end is not None and (key + b"\0" if is_key_done else key) >= end:
        cursor = run + 1, start, after
    else:
        cursor = run, key, _LAST_REVISION if is_key_done else max(end_revision, after)
    return block.changed(start, end, after, through), cursor


_NEXT_BLOCK = f"""SELECT {COLUMNS} FROM past WHERE (run, key, end_revision) > (?, ?, ?)
ORDER BY run, key, end_revision LIMIT 1"""

_RUNS = """
WITH RECURSIVE runs (run) AS (
    SELECT min(run) FROM past WHERE run > :revision
    UNION ALL SELECT (SELECT min(run) FROM past WHERE run > runs.run) FROM runs WHERE run IS NOT NULL
)"""
"""SQL that lists the runs (sorted sequences of old row versions) that end after `:revision`, and then NULL."""

_FIND = f"""{_RUNS}
SELECT {", ".join(f"past.{column}" for column in COLUMNS.split(", "))} FROM runs CROSS JOIN past
ON past.run = runs.run AND (past.key, past.end_revision) = (
    SELECT key, end_revision FROM past AS later
    WHERE later.run = runs.run AND (later.key, later.end_revision) > (:key, :revision)
    ORDER BY key, end_revision LIMIT 1
)"""
"""SQL that selects the blocks of old row versions that may hold `:key` as it was at `:revision`."""

_BLOCK_OF_END = """coalesce(
    (SELECT min(key) FROM past WHERE run = :run AND key >= :end), (SELECT max(key) FROM past WHERE run = :run)
)"""

_Run = Iterator[tuple[Block, list[int]]]
"""The blocks of a sorted run of old versions, each with the indexes of its matching rows."""


@contextmanager
def _runs(
    connection: sqlite3.Connection, start: bytes, end: bytes | None, revision: int, name: str, *, descending: bool
) -> Iterator[Sequence[_Run]]:
    """Provide an iterator over the blocks of old row versions in `[start, end)`, for each sorted run of blocks.

    Only runs that end after `revision` are included.
    """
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
            yield row_of(block.row(place)[:END])


def reclaim(connection: sqlite3.Connection, compact_revision: int, blocks_max: int, name: str) -> bool:
    """Delete up to `blocks_max` blocks of old versions that ended by `compact_revision`, in one transaction.

    Return whether more remain. Raises DamagedStore, sqlite3.Error.
    """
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


def reclaim_blocks(connection: sqlite3.Connection, compact_revision: int, name: str) -> None:
    """Delete the blocks that hold only garbage from the first run that ends after `compact_revision`.

    This reads the whole run. Raises DamagedStore, sqlite3.Error.
    """
    query = f"SELECT {COLUMNS} FROM past WHERE run = (SELECT min(run) FROM past WHERE run > ?)"
    with transaction(connection):
        with closing(connection.execute(query, (compact_revision,))) as found:
            garbage = [cells[:3] for cells in found if max(map(_END, Block(cells, name).rows())) <= compact_revision]
        for place in garbage:
            remove(connection, "past", "coalesce(sum(rows), 0)", "(run, key, end_revision) = (?, ?, ?)", place, name)


def release_pages(connection: sqlite3.Connection, pages: int) -> None:
    """Shorten the database by up to `pages` free pages. Raises sqlite3.Error."""
    for released in range(0, pages, PAGES_MAX):
        # The statement releases one page each time it is stepped, and `execute` would step it only once.
        connection.executescript(f"PRAGMA incremental_vacuum({min(pages - released, PAGES_MAX)})")
