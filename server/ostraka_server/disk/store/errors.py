"""The errors of a store. Each message names the store and the problem, and gives a remedy if there is one."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager

_DAMAGED = {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR}
"""The SQLite result codes that indicate damage. SQLITE_ERROR means that a statement is invalid. The statements are
fixed, so the schema must have changed."""
_PRIMARY_CODE = 0xFF  # The higher bits hold the extended result code.


UNDERLYING = (sqlite3.Error, UnicodeDecodeError)
"""The exceptions that sqlite3 raises if a store cannot be read or written. `named` translates them. UnicodeDecodeError
occurs when SQLite's error message quotes corrupted text."""


class StoreError(Exception):
    """The store is unusable, and the replica must stop using it."""


class DamagedStore(StoreError):
    """The data that was read differs from the data that was written. `detail` describes the damage."""

    def __init__(self, name: str, detail: str) -> None:
        super().__init__(
            f"{name} is damaged ({detail}). The file is only a checkpoint: the node discards it and "
            "rebuilds it from its log or from the other replicas. Check the host's disk and memory"
        )
        self.detail = detail


class UnknownStore(StoreError):
    """The store has an unsupported format, or the database is not a store."""


class ForeignStore(StoreError):
    """The store belongs to another cluster, node or group."""


def named(name: str, error: sqlite3.Error | UnicodeDecodeError) -> StoreError:
    """Return the StoreError for an error that SQLite reported on the store `name`. It may quote corrupted text."""
    if isinstance(error, UnicodeDecodeError):
        return DamagedStore(name, str(error))
    code = getattr(error, "sqlite_errorcode", None)
    if code is not None and code & _PRIMARY_CODE in _DAMAGED:
        return DamagedStore(name, str(error))
    if code is None and isinstance(error, sqlite3.OperationalError):  # Raised by Python for invalid UTF-8.
        return DamagedStore(name, str(error))
    return StoreError(f"{name} cannot be read or written: {error}")


@contextmanager
def translating_errors(name: str) -> Iterator[None]:
    """Convert the SQLite errors that the `with` block raises to store errors that name the store."""
    try:
        yield
    except UNDERLYING as error:
        raise named(name, error) from error
