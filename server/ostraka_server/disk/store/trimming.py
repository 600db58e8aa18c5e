"""Returns the space that a store no longer uses to the file system: free pages and the WAL file."""

import sqlite3

from ostraka_server.disk.store.factory import ConnectionFactory

PAGES_MAX = 256
"""The maximum number of free SQLite pages that one transaction returns to the file system."""

_WAL_BYTES = 8 << 20
"""The size of SQLite's WAL at which shrinking a store pauses, because releasing pages writes to the WAL.

This bounds the extra space that shrinking needs, even while a reader prevents the WAL from being truncated.
"""

_INCREMENTAL = 2
"""The value of `PRAGMA auto_vacuum` with which free pages can be released."""


def slack_bytes(writer: sqlite3.Connection, factory: ConnectionFactory) -> int:
    """Return the unused space in the store's files, or 0 if it is not worth trimming. Raises sqlite3.Error, OSError."""
    needed_bytes = (_pragma(writer, "page_count") - _releasable_pages(writer)) * _pragma(writer, "page_size")
    unused_bytes = max(factory.size - needed_bytes, factory.wal_size)
    return unused_bytes if unused_bytes > factory.slack_allowed else 0


def trim(writer: sqlite3.Connection, factory: ConnectionFactory, pages_max: int) -> bool:
    """Take one step of shrinking a store: release up to `pages_max` free pages, or truncate its files.

    Return False, instead of waiting, if a reader prevents the step.

    Raises sqlite3.Error, OSError.
    """
    pages = min(_releasable_pages(writer), pages_max)
    if pages and factory.wal_size < _WAL_BYTES:
        _release_pages(writer, pages)
        return True
    return factory.shrink(writer)


def _release_pages(connection: sqlite3.Connection, pages: int) -> None:
    """Shorten the database by up to `pages` free pages. Raises sqlite3.Error."""
    for released in range(0, pages, PAGES_MAX):
        # The statement releases one page each time it is stepped, and `execute` would step it only once.
        connection.executescript(f"PRAGMA incremental_vacuum({min(pages - released, PAGES_MAX)})")


def _releasable_pages(writer: sqlite3.Connection) -> int:
    return _pragma(writer, "freelist_count") if _pragma(writer, "auto_vacuum") == _INCREMENTAL else 0


def _pragma(connection: sqlite3.Connection, name: str) -> int:
    return int(connection.execute(f"PRAGMA {name}").fetchone()[0])
