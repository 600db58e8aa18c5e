"""Verifies a whole store: its content is exactly what was last written, and a lookup can find every row."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from operator import lt
from pathlib import Path
from typing import Any

from ostraka_server.disk.store import blocks
from ostraka_server.disk.store.checksums import BATCH_ROWS, COLUMNS, RECORD, Total, check_all, checked_record
from ostraka_server.disk.store.errors import UNDERLYING, DamagedStore, StoreError, named
from ostraka_server.disk.store.schema import Totals, read_state

SOUND, FAILED, DAMAGED = 0, 1, 2
"""The exit codes of the subprocess that verifies a store: it is intact, could not be checked, or is damaged."""


def verify(connection: sqlite3.Connection, name: str) -> int:
    """Verify all checksums in the store `name`, and return the last log slot that it includes.

    Raises DamagedStore, StoreError.

    The store must not be written during the verification.
    """
    try:
        state, totals = read_state(connection, name)
        found = Totals(_current(connection, name), _past(connection, name), _records(connection, name))
    except UNDERLYING as error:
        raise named(name, error) from error
    for table, expected, have in zip(Totals._fields, totals, found, strict=True):
        if have != expected:
            what = (
                f"the table {table} has missing, extra or outdated rows: "
                f"expected {expected.rows} rows with a known checksum, found {have.rows}"
            )
            raise DamagedStore(name, what)
    return 0 if state is None else state.applied_slot


def verify_file(path: Path, *, ignores_wal: bool = False) -> int:
    """Verify a store's file in a subprocess, and return the last log slot that it includes.

    Any thread may call this. A subprocess is used because a thread would compete with the event loop for the GIL and
    wait up to 5 ms for each row. Raises DamagedStore, StoreError, OSError.
    """
    command = (sys.executable, "-P", "-m", "ostraka_server.store", *["--ignore-wal"] * ignores_wal, str(path))
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode == SOUND:
        return int(done.stdout)
    said = done.stderr.strip()
    if done.returncode == DAMAGED:
        raise DamagedStore(str(path), said)
    raise StoreError(f"{path} could not be verified (exit status {done.returncode}): {said}")


def _current(connection: sqlite3.Connection, name: str) -> Total:
    total, order = Total(), _Order(name)
    for columns in _batches(connection, f"SELECT {COLUMNS} FROM kv ORDER BY key"):
        total = total.plus(check_all(columns, name))
        order.follow(columns[0])
    return total


def _past(connection: sqlite3.Connection, name: str) -> Total:
    total, order = Total(), _Order(name)
    query = f"SELECT {blocks.COLUMNS} FROM past ORDER BY run, key, end_revision"
    with closing(connection.execute(query)) as cursor:
        for cells in cursor:
            blocks.check(cells, name)
            total = total.plus(Total(cells[3], cells[5]))
            order.follow((cells[:3],))
    return total


def _records(connection: sqlite3.Connection, name: str) -> Total:
    total, order = Total(), _Order(name)
    for names, values, crcs in _batches(connection, f"SELECT {RECORD} FROM record ORDER BY name"):
        for record in zip(names, values, crcs, strict=True):
            checked_record(record, name)
        total = total.plus(Total(len(crcs), sum(crcs)))
        order.follow(names)
    return total


class _Order:
    """Checks that keys are strictly increasing. A B-tree lookup can find every row only if they are."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._last: tuple[Any, ...] = ()

    def follow(self, places: tuple[Any, ...]) -> None:
        """Check that a table's next keys (`places`) continue in strictly increasing order. Raises DamagedStore."""
        places = self._last + places
        try:
            if all(map(lt, places, islice(places, 1, None))):
                self._last = places[-1:]
                return
        except TypeError:  # Corruption can also change the type of a column value.
            pass
        raise DamagedStore(self._name, f"rows are out of order after {self._last!r:.80}")


def _batches(connection: sqlite3.Connection, query: str) -> Iterator[list[tuple[Any, ...]]]:
    """Yield the query's rows in batches, each transposed into one tuple per column."""
    with closing(connection.execute(query)) as cursor:
        while rows := cursor.fetchmany(BATCH_ROWS):
            yield list(zip(*rows, strict=True))
