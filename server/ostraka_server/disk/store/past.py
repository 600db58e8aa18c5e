"""Writes, reads and reclaims old row versions, which are rows that were replaced or deleted.

Every put to an existing key creates an old version, but few are ever read, so their layout is optimized for writing.

Rule 1: A flush adds one or a few *runs*. A run holds versions with consecutive end revisions, sorted by key and divided
into blocks (see `blocks.py`). It is identified by its highest end revision. An end revision never spans two runs.
Rule 2: A block is never modified, but a small run is merged into the next one, so that a lookup has few runs to search.
It is merged only with a run of at least half its size. A version is thus rewritten a few times, more often if flushes
are small.
Rule 3: A read at a revision searches every run that ends after that revision. The versions of a key never overlap, so
at most one of them was current at the revision.
Rule 4: A run is removed, block by block, once compaction has made all its versions garbage. On a low disk, the
next run is repacked without its garbage. Its other versions stay in that run and in their order.
Rule 5: A version only ever moves to a later run, so a scan of the runs in ascending order may continue after a flush.
"""

from __future__ import annotations

import sqlite3
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import islice
from operator import itemgetter
from typing import Any, Final

from ostraka_server.disk.store import blocks
from ostraka_server.disk.store.blocks import COLUMNS, CRC, DATA, POSITION, ROWS, Block
from ostraka_server.disk.store.checksums import Total
from ostraka_server.disk.store.errors import DamagedStore
from ostraka_server.disk.store.schema import read_state, remove, write_state
from ostraka_server.disk.store.statements import insert, transaction
from ostraka_server.runner import with_pauses
from ostraka_server.values import END, KEY, VALUE, VERSION, Bounds, PastCursor, PastFields, PastPart, Row, row_of

RUN_ROWS_MAX = 32_768
"""The maximum number of old versions in a run, which is a sorted sequence that is written together.

Sorting more rows would hold the GIL for over 20 ms. One million versions occupy about 30 to 120 runs.
"""

MERGED_ROWS_MAX = 16_384
MERGED_BYTES_MAX = 16 << 20
"""The maximum size of a merged run, which is a sorted sequence of old row versions in the store."""

WRITTEN_BLOCKS_MAX = 128
"""The number of blocks that are packed and inserted together, so that a large run is never copied as a whole."""

CHANGED_BLOCKS_MAX = 8
"""The number of blocks that one search for changes reads if it finds few. A query costs more than a block."""

REPACKED_BYTES_MAX = 1 << 20
"""The size of the blocks that one transaction repacks."""

REPACKED_SHARE = 1 / 8
"""The share of those blocks that must be garbage. Otherwise they are left unchanged."""

PAGES_MAX = 256
"""The maximum number of free SQLite pages that one transaction returns to the file system."""

_KEY: Final = itemgetter(KEY)
_END: Final = itemgetter(END)
_LAST_REVISION: Final = (1 << 63) - 1

_LAST_RUN = """SELECT run, coalesce(sum(rows), 0), coalesce(sum(length(block)), 0) FROM past
WHERE run = (SELECT max(run) FROM past)"""

_BLOCKS_OF_RUN = f"SELECT {COLUMNS} FROM past WHERE run = ? ORDER BY key, end_revision"

_NEXT_BLOCKS = f"""SELECT {COLUMNS} FROM past WHERE (run, key, end_revision) > (?, ?, ?)
AND run <= coalesce((SELECT min(run) FROM past WHERE run >= ?), {_LAST_REVISION})
ORDER BY run, key, end_revision LIMIT ?"""
"""SQL that selects the blocks after a cursor, through the first run that reaches a revision, or all runs for NULL."""

_NEXT_BLOCK_OF_RUN = f"""SELECT {COLUMNS} FROM past WHERE run = ? AND (key, end_revision) > (?, ?)
ORDER BY key, end_revision LIMIT 1"""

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


def append(connection: sqlite3.Connection, rows: Sequence[PastFields], before: Total, name: str) -> Total:
    """Append old row versions to the store, and return the new row count and CRC sum of their table.

    `before` holds the previous count and sum. `rows` must be sorted by the revision at which they ended, and must have
    ended after all stored versions. Raises DamagedStore.
    """
    if not rows:
        return before
    earlier, gone = _take_runs_to_merge(connection, rows, name)
    total = before.less(gone)

    runs = [[*earlier, *rows]] if earlier else _cut_into_runs(rows)
    for run in runs:
        by_key = sorted(run, key=_KEY)  # The sort is stable, so the rows of one key stay in order.
        total = _insert(connection, run[-1][END], by_key, total)
    return total


def _insert(connection: sqlite3.Connection, run: int, by_key: Sequence[PastFields], total: Total) -> Total:
    """Pack sorted versions into blocks of a run, and return `total` with their row count and CRC sum added."""
    (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
    sealed = (blocks.sealed(run, block) for block in with_pauses(blocks.cut(by_key, page_bytes)))
    while batch := list(islice(sealed, WRITTEN_BLOCKS_MAX)):
        insert(connection, f"INSERT INTO past ({COLUMNS})", batch)
        total = total.plus(_total_of(batch))
    return total


def _total_of(stored: Sequence[Sequence[Any]]) -> Total:
    """Return the number of versions and the CRC sum of some rows of the table `past`."""
    return Total(sum(cells[ROWS] for cells in stored), sum(cells[CRC] for cells in stored))


def _cut_into_runs(rows: Sequence[PastFields]) -> Iterator[Sequence[PastFields]]:
    """Divide the versions of a flush into runs of about `RUN_ROWS_MAX`."""
    first = 0
    while first < len(rows):
        last = min(first + RUN_ROWS_MAX, len(rows)) - 1
        end = bisect_right(rows, rows[last][END], lo=last, key=_END)  # Never split an end revision across runs.
        yield rows[first:end]
        first = end


def _take_runs_to_merge(
    connection: sqlite3.Connection, rows: Sequence[PastFields], name: str
) -> tuple[list[PastFields], Total]:
    """Remove the newest small runs, so that they can be merged with `rows`.

    Occasional puts would otherwise create one run each. Return the removed versions, and their count and CRC sum.
    """
    taken: list[PastFields] = []
    gone = Total()
    if len(rows) >= MERGED_ROWS_MAX:
        return taken, gone

    size = sum(len(row[VALUE]) for row in rows)
    while size < MERGED_BYTES_MAX:
        count = len(rows) + len(taken)
        run, run_rows, run_bytes = connection.execute(_LAST_RUN).fetchone()
        if run is None or run_rows > 2 * count:  # A much larger run would be rewritten too often (rule 2).
            break
        if run_rows + count > MERGED_ROWS_MAX or run_bytes > MERGED_BYTES_MAX - size:
            break

        found = connection.execute(_BLOCKS_OF_RUN, (run,)).fetchall()
        older = [row for cells in with_pauses(found) for row in Block(cells, name).rows()]
        taken = older + taken
        connection.execute("DELETE FROM past WHERE run = ?", (run,))
        gone = gone.plus(_total_of(found))
        size += run_bytes
    return taken, gone


def find(connection: sqlite3.Connection, key: bytes, revision: int, name: str) -> Row | None:
    """Return the old version of `key` that was current at `revision`, or None. Raises DamagedStore, sqlite3.Error."""
    with closing(connection.execute(_FIND, {"key": key, "revision": revision})) as found:
        for cells in found:
            row = Block(cells, name).find(key, revision)
            if row is not None:
                return row_of(row[:END])
    return None


def alive(
    connection: sqlite3.Connection, bounds: Bounds, revision: int, after_run: int, name: str, *, descending: bool
) -> PastPart | None:
    """Return the first versions in `bounds` that were current at `revision`, from the first run after `after_run`.

    Return None if there is no such run. This reads at most two blocks. Call it inside a transaction. Raises
    DamagedStore, sqlite3.Error.
    """
    (run,) = connection.execute("SELECT min(run) FROM past WHERE run > ?", (after_run,)).fetchone()
    if run is None:
        return None
    if not isinstance(run, int):
        raise DamagedStore(name, "a column has a value of the wrong type")

    start, end = bounds
    if descending:
        return _last_alive(connection, run, start, end, revision, name)
    return _first_alive(connection, run, start, end, revision, name)


def _last_alive(
    connection: sqlite3.Connection, run: int, start: bytes, end: bytes | None, revision: int, name: str
) -> PastPart:
    """Implement `alive` for a descending scan: find the last key in the range that ends a block, and read forward."""
    query = f"SELECT max(key) FROM past WHERE run = :run {'' if end is None else 'AND key < :end'}"
    (last,) = connection.execute(query, {"run": run, "end": end}).fetchone()
    if last is not None and (not isinstance(last, bytes) or (end is not None and last >= end)):
        raise DamagedStore(name, f"old versions are out of order near the key {last!r:.80}")

    # The part begins at that key. If no block ends within the range, the part covers all of it and has no edge.
    edge = last if last is not None and last > start else None

    versions: list[PastFields] = []
    size = 0
    next_key: bytes | None = edge or start
    while next_key is not None:
        part = _first_alive(connection, run, next_key, end, revision, name)
        versions += part.versions
        size += part.size
        next_key = part.edge
    return PastPart(run, versions, edge, size)


def _first_alive(
    connection: sqlite3.Connection, run: int, start: bytes, end: bytes | None, revision: int, name: str
) -> PastPart:
    """Return the versions in `[start, end)` that were current at `revision`, from the first block that can have one.

    The seek skips the blocks with versions of the key `start` that had ended by then.
    """
    cells = connection.execute(_NEXT_BLOCK_OF_RUN, (run, start, revision)).fetchone()
    if cells is None:
        return PastPart(run, versions=(), edge=None, size=0)
    block = Block(cells, name)
    _, key, end_revision = cells[POSITION]
    if (key, end_revision) <= (start, revision):
        raise DamagedStore(name, f"old versions are out of order near the key {key!r:.80}")

    # If the block's last version had ended by the revision, the next block may have the wanted one of the same key.
    edge = key if end_revision <= revision else key + b"\0"
    has_more = end is None or edge < end
    versions = list(map(block.row, block.alive(start, end, revision)))
    return PastPart(run, versions, edge if has_more else None, len(cells[DATA]))


def changed(
    connection: sqlite3.Connection,
    start: bytes,
    end: bytes | None,
    after: int,
    through: int,
    ended_by: int | None,
    cursor: PastCursor | None,
    name: str,
) -> tuple[list[PastFields], PastCursor | None]:
    """Read a few blocks, and return their versions in `[start, end)` that were written or ended in `(after, through]`.

    Also return the cursor for the next call, or None if no block is left. The first call passes None. Flushes between
    the calls only move versions to later runs, so a version may be returned twice but is never skipped. The runs whose
    versions all ended after `ended_by` are not read. Raises DamagedStore, sqlite3.Error.
    """
    # A cursor is the run, the key and the end revision after which the next block is sought. With the end revision
    # `after`, the seek skips the versions of that key which had ended by then.
    if cursor is None:
        cursor = (after + 1, start, after)

    found: list[PastFields] = []
    with closing(connection.execute(_NEXT_BLOCKS, (*cursor, ended_by, CHANGED_BLOCKS_MAX))) as rows:
        following: PastCursor | None = None
        for cells in rows:
            block = Block(cells, name)
            run, key, end_revision = cells[POSITION]
            if key < start:  # This is the first block of another run.
                return found, (run, start, after)
            found += block.changed(start, end, after, through)

            is_key_done = block.last_mod_revision > through  # The key's remaining versions are newer still.
            next_key = key + b"\0" if is_key_done else key
            if end is not None and next_key >= end:  # The rest of this run is beyond the range.
                return found, (run + 1, start, after)
            skipped_through = _LAST_REVISION if is_key_done else max(end_revision, after)
            following = run, key, skipped_through

            # Stop if one key fills the block, so that the next call can skip its other versions with a seek. Also stop
            # at a referenced value, which may be large.
            if block.first_key == key or len(found) >= blocks.BLOCK_ROWS_MAX or _has_references(found):
                break
    return found, following


def replaced_since(
    connection: sqlite3.Connection, revision: int, cursor: PastCursor, name: str
) -> tuple[list[PastFields], PastCursor | None]:
    """Read a few blocks after `cursor`, and return their versions that were current at `revision`.

    The first cursor is `(0, b"", 0)`. The next one is returned as in `changed`. Raises DamagedStore, sqlite3.Error.
    """
    cursor = max(cursor, (revision + 1, b"", 0))  # The versions of earlier runs had all ended by the revision.
    found: list[PastFields] = []
    following: PastCursor | None = None
    with closing(connection.execute(_NEXT_BLOCKS, (*cursor, None, CHANGED_BLOCKS_MAX))) as rows:
        for cells in rows:
            block = Block(cells, name)
            run, key, end_revision = cells[POSITION]
            following = run, key, end_revision
            if following <= cursor:
                raise DamagedStore(name, f"old versions are out of order near the key {key!r:.80}")

            versions = list(map(block.row, block.alive(b"", None, revision)))
            found += versions
            has_large_value = len(cells[DATA]) > 2 * blocks.BLOCK_BYTES_MAX
            if has_large_value or _has_references(versions):  # A referenced value may be large too.
                break
    return found, following


def _has_references(versions: Sequence[PastFields]) -> bool:
    """Return whether any of these versions keeps its value in the table `version` (`versions.py`, rule 3)."""
    return any(row[VERSION] < 0 for row in versions)


def reclaim(connection: sqlite3.Connection, compact_revision: int, blocks_max: int, name: str) -> bool:
    """Delete up to `blocks_max` blocks of old versions that ended by `compact_revision`, in one transaction.

    Return whether more remain. Raises DamagedStore, sqlite3.Error.
    """
    with transaction(connection):
        first_kept = connection.execute(
            """SELECT run, key, end_revision FROM past WHERE run <= ?
            ORDER BY run, key, end_revision LIMIT 1 OFFSET ?""",
            (compact_revision, blocks_max),
        ).fetchone()
        if first_kept is None:
            removed = "run <= ?"
            bounds = (compact_revision,)
        else:
            removed = "(run, key, end_revision) < (?, ?, ?)"
            bounds = first_kept
        remove(connection, "past", "coalesce(sum(rows), 0)", removed, bounds, name)
    return first_kept is not None


def repack(
    connection: sqlite3.Connection, compact_revision: int, cursor: PastCursor | None, name: str
) -> PastCursor | None:
    """Remove the garbage from some blocks of the first run that ends after `compact_revision`, in one transaction.

    Return the cursor for the next call, or None at the end of the run. The first call passes None. Raises
    DamagedStore, sqlite3.Error.
    """
    with transaction(connection):
        found = _next_blocks_of_run(connection, compact_revision, cursor)
        if not found:
            return None

        rows = [row for cells in found for row in Block(cells, name).rows()]
        kept = [row for row in rows if row[END] > compact_revision]
        first = found[0][POSITION]
        last = found[-1][POSITION]
        run, last_key, last_end_revision = last

        if _size_of(kept) <= _size_of(rows) * (1 - REPACKED_SHARE):
            these = "(run, key, end_revision) BETWEEN (?, ?, ?) AND (?, ?, ?)"
            remove(connection, "past", "coalesce(sum(rows), 0)", these, (*first, *last), name)
            state, totals = read_state(connection, name)
            assert state is not None, "`remove` has checked that the store has a state"
            past_total = _insert(connection, run, kept, totals.past)
            write_state(connection, state, totals._replace(past=past_total))
    return run, last_key, last_end_revision


def _next_blocks_of_run(connection: sqlite3.Connection, compact_revision: int, cursor: PastCursor | None) -> list[Any]:
    query = f"""SELECT {COLUMNS} FROM past
    WHERE run = (SELECT min(run) FROM past WHERE run > ?) AND (key, end_revision) > (?, ?) ORDER BY key, end_revision"""
    found = []
    size = 0
    _, key, end_revision = cursor or (0, b"", 0)
    with closing(connection.execute(query, (compact_revision, key, end_revision))) as blocks_after:
        for cells in blocks_after:
            found.append(cells)
            size += len(cells[DATA]) if isinstance(cells[DATA], bytes) else 0  # The block has not been verified yet.
            if size >= REPACKED_BYTES_MAX:
                break
    return found


def _size_of(rows: Sequence[PastFields]) -> int:
    return sum(blocks.ROW_BYTES + len(row[KEY]) + len(row[VALUE]) for row in rows)


def release_pages(connection: sqlite3.Connection, pages: int) -> None:
    """Shorten the database by up to `pages` free pages. Raises sqlite3.Error."""
    for released in range(0, pages, PAGES_MAX):
        # The statement releases one page each time it is stepped, and `execute` would step it only once.
        connection.executescript(f"PRAGMA incremental_vacuum({min(pages - released, PAGES_MAX)})")
