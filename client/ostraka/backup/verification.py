"""Verifies every cut of a backup in one pass over the file.

A stored row belongs to a run of consecutive cuts. Its hash is added where the run starts and subtracted where it ends,
so the running sum over the cuts gives the hash of each cut. Only a few numbers for each cut are kept in memory.
"""

import sqlite3
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from ostraka._protocol import row_hash
from ostraka.backup import _schema as schema
from ostraka.backup._database import code_of, decoding
from ostraka.backup.errors import BackupDamaged
from ostraka.backup.reader import BackupReader, latest_number, page_of

__all__ = ["verify"]

_FIRST: Final = float("-inf")
"""Sorts before a value of any type, so that a scan also finds a key that was changed to text or to a number."""

_SIGNAL_CHECK_INSTRUCTIONS: Final = 100_000
"""How often SQLite lets Python handle signals, in instructions of its virtual machine."""

# Each query selects the six columns of a row, `cut`, `until_cut`, and further columns that depend on the table.
# A row in `history` must have an `until_cut`. A missing one becomes 0, which `_Sums.add` reports as damage.
_ROWS: Final = f"""
    SELECT {schema.ROW_COLUMNS}, cut, NULL, key_is_text, value_is_text FROM kv
    WHERE (key, cut) > (:key, :cut) UNION ALL
    SELECT {schema.ROW_COLUMNS}, cut, coalesce(until_cut, 0), key_is_text, value_is_text FROM history
    WHERE (key, cut) > (:key, :cut) ORDER BY key, cut"""
_OTHERS: Final = "SELECT {columns}, cut, until_cut, rowid FROM {table} WHERE rowid > :rowid ORDER BY rowid"

# The positions of the columns in the results of those queries.
_KEY: Final = 0
_VALUE: Final = 1
_CUT: Final = 6
_UNTIL_CUT: Final = 7
_KEY_IS_TEXT: Final = 8  # Only in `_ROWS`.
_VALUE_IS_TEXT: Final = 9  # Only in `_ROWS`.
_ROWID: Final = 8  # Only in `_OTHERS`.
_HASHED_COLUMNS: Final = slice(_CUT)


def verify(backup: BackupReader, advance: Callable[[int], None] | None = None) -> None:
    """Check the structure of the file, and the rows, leases, settings and description of all its cuts.

    `advance` is called with the number of rows after each page; `stored_rows` returns their total.

    Raises:
        BackupDamaged: The file differs from what was written.
    """
    _check_structure(backup)
    with decoding(backup.name):
        rows = _sum_rows(backup, advance)
        leases = _sum_others(backup, "leases", table="lease_versions", columns=schema.LEASE_AS_ROW)
        settings = _sum_others(backup, "settings", table="setting_versions", columns=schema.SETTING_AS_ROW)
    for cut in backup.cuts():
        rows.advance_and_check(cut.number, cut.row_hash, cut.keys)
        leases.advance_and_check(cut.number, cut.lease_hash, cut.leases)
        settings.advance_and_check(cut.number, cut.settings_hash)
    backup.is_verified = True


def stored_rows(backup: BackupReader) -> int:
    """Return the number of versions of keys in the file."""
    with backup.transaction() as connection:
        return int(connection.execute("SELECT (SELECT count(*) FROM kv) + count(*) FROM history").fetchone()[0])


@contextmanager
def interruptible(connection: sqlite3.Connection) -> Iterator[None]:
    """Let Ctrl-C interrupt the statements in the block. Python handles signals only while Python code runs."""
    connection.set_progress_handler(lambda: 0, _SIGNAL_CHECK_INSTRUCTIONS)
    try:
        yield
    except sqlite3.Error as error:
        if code_of(error) == sqlite3.SQLITE_INTERRUPT:
            raise KeyboardInterrupt from None
        raise
    finally:
        connection.set_progress_handler(None, 0)


def _check_structure(backup: BackupReader) -> None:
    """Run SQLite's integrity check, and check the references to cuts. An append waits until this has finished."""
    with backup.transaction() as connection, interruptible(connection):
        (result,) = connection.execute("PRAGMA integrity_check(1)").fetchone()
        if result != "ok":
            raise BackupDamaged.because(backup.name, f"SQLite's integrity check failed ({result.splitlines()[-1]})")

        latest = latest_number(connection)
        for table in ("cuts", "shards", "missing_ranges"):
            if connection.execute(f"SELECT 1 FROM {table} WHERE cut NOT BETWEEN 1 AND ?", (latest,)).fetchall():
                raise BackupDamaged.because(backup.name, f"the table {table} refers to a cut that is missing")


class _Sums:
    """The hash and the number of one kind of record, as differences from each cut to the next."""

    def __init__(self, backup_name: str, noun: str) -> None:
        self._backup_name = backup_name
        self._noun = noun
        self._hashes: defaultdict[int, int] = defaultdict(int)
        """By cut, the amount by which its hash differs from that of the previous cut."""
        self._counts: defaultdict[int, int] = defaultdict(int)
        """By cut, the amount by which its number of records differs from that of the previous cut."""

        # These are the totals of the cut that was checked last.
        self._hash = 0
        self._count = 0

    def add(self, page: list[Any], latest: int) -> None:
        """Add stored rows. `latest` is the latest cut of the transaction that read them."""
        runs = defaultdict(list)
        for row in page:
            runs[row[_CUT], row[_UNTIL_CUT]].append(row[_HASHED_COLUMNS])

        for (first, until), rows in runs.items():
            is_valid_run = 1 <= first <= latest and (until is None or first < until <= latest)
            if not is_valid_run:
                raise BackupDamaged.because(
                    self._backup_name, f"one of its {self._noun} refers to a cut that is missing"
                )
            total = row_hash.hash_rows(schema.row_fields(rows))
            self._hashes[first] += total
            self._counts[first] += len(rows)
            if until is not None:
                self._hashes[until] -= total
                self._counts[until] -= len(rows)

    def advance_and_check(self, cut: int, expected_hash: int, expected_count: int | None = None) -> None:
        """Advance to the next cut, and compare its records with the expected values."""
        self._hash = row_hash.combine(self._hash, self._hashes.pop(cut, 0))
        self._count += self._counts.pop(cut, 0)
        if expected_count not in (None, self._count):
            problem = f"the number of {self._noun} in cut {cut} is {self._count:,} instead of {expected_count:,}"
            raise BackupDamaged.because(self._backup_name, problem)
        if self._hash != expected_hash:
            raise BackupDamaged.because(self._backup_name, f"the {self._noun} of cut {cut} do not match their hash")


def _sum_rows(backup: BackupReader, advance: Callable[[int], None] | None) -> _Sums:
    # The order is that of (key, cut), which an append does not change when it moves a row from `kv` to `history`.
    sums = _Sums(backup.name, "keys")
    for page, latest in _pages(backup, _ROWS, cursor_columns={"key": _KEY, "cut": _CUT}):
        sums.add(page, latest)
        for row in page:
            if row[_KEY_IS_TEXT] != schema.is_text(row[_KEY]) or row[_VALUE_IS_TEXT] != schema.is_text(row[_VALUE]):
                raise BackupDamaged.because(backup.name, "a key or value does not match its text flag")
        if advance:
            advance(len(page))
    return sums


def _sum_others(backup: BackupReader, noun: str, *, table: str, columns: str) -> _Sums:
    """Sum the leases or the settings."""
    select = _OTHERS.format(columns=columns, table=table)
    sums = _Sums(backup.name, noun)
    for page, latest in _pages(backup, select, cursor_columns={"rowid": _ROWID}):
        sums.add(page, latest)
    return sums


def _pages(backup: BackupReader, select: str, cursor_columns: dict[str, int]) -> Iterator[tuple[list[Any], int]]:
    """Yield each page of a query, with the latest cut when it was read.

    The query continues after the last row of a page. For each of its parameters, `cursor_columns` has the position of
    the column that supplies the value.
    """
    after: dict[str, Any] = dict.fromkeys(cursor_columns, _FIRST)
    while True:
        with backup.transaction() as connection:
            page = page_of(connection, select, after)
            latest = latest_number(connection)
        if not page:
            return
        yield page, latest
        after = {parameter: page[-1][column] for parameter, column in cursor_columns.items()}
