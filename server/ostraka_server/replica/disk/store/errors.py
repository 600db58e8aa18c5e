"""The errors of a shard's SQLite store. Each message names the store and the problem, and any remedy."""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager

_DAMAGED = {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR}
"""The SQLite result codes that indicate a damaged store.

SQLITE_ERROR means that a statement is invalid. The store's statements are fixed, so its schema must have changed.
"""
_PRIMARY_CODE = 0xFF  # The higher bits hold the extended result code.


SQLITE_ERRORS = (sqlite3.Error, UnicodeDecodeError)
"""The exceptions that sqlite3 raises if a store cannot be read or written.

`to_store_error` converts them to StoreError. UnicodeDecodeError occurs when SQLite's message quotes corrupted text.
"""


class StoreError(Exception):
    """Raised if a shard's SQLite store cannot be read or written. The replica must stop using that store."""


class DamagedStore(StoreError):
    """Raised if a shard's SQLite store is corrupted. `detail` describes the damage."""

    def __init__(self, name: str, detail: str) -> None:
        super().__init__(
            f"{name} is damaged ({detail}). The file is only a checkpoint: the node discards it and "
            "rebuilds it from its log or from the other replicas. Check the host's disk and memory"
        )
        self.detail = detail


class DiskFull(StoreError):
    """Raised if a shard's SQLite store cannot be written for lack of space. The store stays intact."""


class FileLost(StoreError):
    """Raised if a file cannot be opened, because another program has moved or destroyed it or its directory.

    The store's open connections stay usable.
    """


class VerificationInterrupted(StoreError):
    """Raised if a verification has ended without a result. The store stays usable."""

    def __init__(self, name: str, why: str) -> None:
        super().__init__(f"the verification of {name} was interrupted, because {why}")
        self.why = why


class Unconverted(StoreError):
    """Raised if a store must open quickly, but first needs a conversion (`conversion.py`)."""


class UnknownStore(StoreError):
    """Raised if a SQLite database is not an Ostraka store, or has a format that this release does not support."""


class ForeignStore(StoreError):
    """Raised if a shard's SQLite store belongs to another cluster, node or Paxos group."""


def to_store_error(store_name: str, error: sqlite3.Error | UnicodeDecodeError) -> StoreError:
    """Return the StoreError for an error that SQLite reported on a store. It may quote corrupted text."""
    if isinstance(error, UnicodeDecodeError):
        return DamagedStore(store_name, str(error))
    code = getattr(error, "sqlite_errorcode", None)
    if code is not None and code & _PRIMARY_CODE in _DAMAGED:
        return DamagedStore(store_name, str(error))
    if code is None and isinstance(error, sqlite3.OperationalError):  # Raised by Python for invalid UTF-8.
        return DamagedStore(store_name, str(error))
    kind = DiskFull if code == sqlite3.SQLITE_FULL else StoreError
    return kind(f"{store_name} cannot be read or written: {error}. Check the disk, its free space and file permissions")


@contextmanager
def translating_errors(store_name: str) -> Iterator[None]:
    """Convert the SQLite errors that the `with` block raises to store errors that name the store."""
    try:
        yield
    except SQLITE_ERRORS as error:
        raise to_store_error(store_name, error) from error


@contextmanager
def ignoring_full_disk() -> Iterator[None]:
    """End the `with` block quietly if SQLite finds the disk full. Use this only for work that can be postponed."""
    try:
        yield
    except sqlite3.OperationalError as error:
        if getattr(error, "sqlite_errorcode", None) != sqlite3.SQLITE_FULL:
            raise
