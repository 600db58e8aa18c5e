"""Copies the keys of a child shard out of its parent's store, in SQL.

Rule 1: The child's totals are the parent's minus those of the rows that stay behind. If the parent lacks a row, the
child's totals are therefore wrong too, and the next verification finds that.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import Final

from ostraka_server.disk.store import key_index
from ostraka_server.disk.store.checksums import Total
from ostraka_server.disk.store.layout import HELD_WEIGHT, VERSION_WEIGHT, read_ledger, write_ledger
from ostraka_server.disk.store.schema import read_state, write_state
from ostraka_server.disk.store.statements import PROGRESS_INSTRUCTIONS, transaction

PARENT: Final = "parent"
"""The schema under which the parent's store is attached."""

_READING_INSTRUCTIONS: Final = 100 * PROGRESS_INSTRUCTIONS
"""How often the part of a copy that only reads reports its progress. Each report waits for the GIL."""

_IS_COPIED: Final = "id IN (SELECT id FROM main.version)"

_ROWS: Final = {
    "recent": "key >= :start",
    "settled": "key >= :start",
    "version": "key >= :start",
    "past": "key >= :start",  # This is a block's last key.
    "tail": _IS_COPIED,
    "held": _IS_COPIED,
}
"""The rows that the child gets, in the order in which they are copied. It gets all rows of the other tables."""


def copy_from(connection: sqlite3.Connection, start: bytes, progress: Callable[[], bool | None], name: str) -> bool:
    """Fill an empty database with the keys from `start` on, and detach the parent's store `name`.

    The parent may be written meanwhile. `progress` is called periodically, and interrupts the copy by returning True.
    Return False, without copying, if the parent still has rows in the inline layout. Raises DamagedStore,
    sqlite3.Error.
    """
    ledger = read_ledger(connection, name, PARENT)
    if is_converted := ledger is not None and ledger.log_after is not None:
        (page_bytes,) = connection.execute(f"PRAGMA {PARENT}.page_size").fetchone()
        # The caller does the final sync, and discards a copy that has failed.
        for setting in (f"page_size = {page_bytes}", "auto_vacuum = INCREMENTAL", "synchronous = OFF"):
            connection.execute(f"PRAGMA main.{setting}")
        connection.set_progress_handler(progress, PROGRESS_INSTRUCTIONS)
        with transaction(connection, "BEGIN"):
            _copy(connection, start)
            connection.set_progress_handler(progress, _READING_INSTRUCTIONS)
            _subtract_the_rest(connection, start, name)
        connection.set_progress_handler(None, 0)
    connection.execute(f"DETACH {PARENT}")
    return is_converted


def size_bound(connection: sqlite3.Connection, start: bytes, name: str) -> int:
    """Return the size of the attached parent's store, less the least that its keys before `start` occupy.

    Only the index and the history are read, not the current values. Raises DamagedStore, sqlite3.Error.
    """
    pages, free_pages, page_bytes = (
        connection.execute(f"PRAGMA {PARENT}.{each}").fetchone()[0]
        for each in ("page_count", "freelist_count", "page_size")
    )
    size = (pages - free_pages + len(_ROWS)) * page_bytes  # The last page of each table may be almost empty.
    if (ledger := read_ledger(connection, name, PARENT)) is not None and ledger.log_after is not None:
        row = f"size + 2 * length(key) + {key_index.ROW_BYTES}"
        is_visible = f"key NOT IN (SELECT key FROM {PARENT}.recent)"
        for table, each, which in ("recent", row, "1"), ("settled", row, is_visible), ("past", "length(block)", "1"):
            query = f"SELECT total({each}) FROM {PARENT}.{table} WHERE key < ? AND {which}"
            size -= connection.execute(query, (start,)).fetchone()[0]
    return max(0, int(size))


def _copy(connection: sqlite3.Connection, start: bytes) -> None:
    tables = dict(connection.execute(f"SELECT name, sql FROM {PARENT}.sqlite_schema WHERE type = 'table'"))
    for table in (*_ROWS, *(each for each in tables if each not in _ROWS)):
        connection.execute(tables[table])
        rows = f"SELECT * FROM {PARENT}.{table} WHERE {_ROWS.get(table, 'TRUE')}"
        connection.execute(f"INSERT INTO main.{table} {rows}", {"start": start})
    (mark,) = connection.execute(f"PRAGMA {PARENT}.user_version").fetchone()
    connection.execute(f"PRAGMA main.user_version = {mark}")


def _subtract_the_rest(connection: sqlite3.Connection, start: bytes, name: str) -> None:
    def rest(table: str, rows: str, weight: str) -> Total:
        query = f"SELECT coalesce(sum({rows}), 0), coalesce(sum({weight}), 0) FROM {PARENT}.{table}"
        return Total(*connection.execute(f"{query} WHERE NOT {_ROWS[table]}", {"start": start}).fetchone())

    # The ledger has been copied too, so it belongs to the same checkpoint as the rows.
    ledger = read_ledger(connection, name)
    assert ledger is not None
    key_index.account(ledger, key_index.summarize(connection, b"", start, name, PARENT), -1)
    ledger.recent_rows -= rest("recent", "1", "0").rows
    ledger.held_sum -= rest("held", "1", HELD_WEIGHT).crcs
    ledger.versions, ledger.version_sum = Total(ledger.versions, ledger.version_sum).less(
        rest("version", "1", VERSION_WEIGHT)
    )
    write_ledger(connection, ledger)
    state, totals = read_state(connection, name)
    if state is not None:
        write_state(connection, state, totals._replace(past=totals.past.less(rest("past", "rows", "crc"))))
