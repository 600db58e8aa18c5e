"""Helpers for transactions and multi-row statements.

Multi-row statements reduce contention for the GIL. The flush thread releases the GIL during each statement, and can
wait 5 ms to get it back from a busy event loop. With one row per statement (`executemany`), a flush on a busy node
would be more than 30 times slower.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Any, TypeVar

from ostraka_server.disk.store.checksums import Total
from ostraka_server.disk.store.errors import DamagedStore
from ostraka_server.runner import is_paced, with_pauses

T = TypeVar("T")

ROWS_MAX = 1024
"""The maximum number of rows that one SQL statement writes or names.

Each row has up to 7 parameters, and SQLite allows 32,766 parameters. Larger statements are no faster.
"""

PACED_ROWS_MAX = 128
"""The same limit for a paced flush, whose statements must be short. It has time to wait for the GIL after each one."""


def parts(items: Sequence[T]) -> Iterator[Sequence[T]]:
    """Split `items` into slices that each fit in one statement. A paced flush pauses between the slices."""
    return with_pauses(_slices(items))


def _slices(items: Sequence[T]) -> Iterator[Sequence[T]]:
    first = 0
    while first < len(items):
        end = first + (PACED_ROWS_MAX if is_paced() else ROWS_MAX)
        yield items[first:end]
        first = end


def insert(connection: sqlite3.Connection, head: str, cells: Sequence[tuple[Any, ...]], tail: str = "") -> None:
    """Insert one or more rows with the single statement `head VALUES ... tail`."""
    one = f"({', '.join('?' * len(cells[0]))})"
    connection.execute(f"{head} VALUES {', '.join([one] * len(cells))} {tail}", tuple(chain.from_iterable(cells)))


def checked_total(found: tuple[Any, Any], name: str) -> Total:
    """Convert the row count and CRC sum that SQLite returned to a Total. Raises DamagedStore if they are impossible."""
    rows, crcs = found
    if not (isinstance(rows, int) and isinstance(crcs, int) and 0 <= crcs <= rows * 0xFFFFFFFF):
        raise DamagedStore(name, "the rows to be replaced or deleted have invalid checksums")
    return Total(rows, crcs)


@contextmanager
def transaction(connection: sqlite3.Connection) -> Iterator[sqlite3.Connection]:
    """Run the `with` block in a write transaction. It is committed on success and rolled back on any exception."""
    connection.execute("BEGIN IMMEDIATE")
    try:
        yield connection
        connection.execute("COMMIT")
    except BaseException:
        connection.rollback()
        raise


@contextmanager
def reading(connection: sqlite3.Connection) -> Iterator[None]:
    """Run the `with` block in a SQLite read transaction, so that all its reads see the same state."""
    if connection.in_transaction:  # An enclosing block already has a transaction.
        yield
        return
    connection.execute("BEGIN")
    try:
        yield
    finally:
        if connection.in_transaction:  # An error may already have ended the transaction.
            connection.execute("COMMIT")
