"""Returns the space that a store no longer uses to the file system: free pages and the WAL file."""

from contextlib import suppress

import apsw

from ostraka_server.replica.disk.store.errors import DiskFull, translating_errors
from ostraka_server.replica.disk.store.factory import ConnectionFactory
from ostraka_server.replica.disk.store.scrub import Scrub
from ostraka_server.replica.disk.store.transactions import Transactions

PAGES_MAX = 256
"""The maximum number of free SQLite pages that one transaction returns to the file system."""

_WAL_BYTES = 8 << 20
"""The size of SQLite's WAL at which shrinking a store pauses, because releasing pages writes to the WAL.

This bounds the extra space that shrinking needs, even while a reader prevents the WAL from being truncated.
"""

_INCREMENTAL = 2
"""The value of `PRAGMA auto_vacuum` with which free pages can be released."""


class Trimmer:
    """Measures the *slack* of one store, which is the unused space in its files, and returns it in steps."""

    def __init__(self, factory: ConnectionFactory, transactions: Transactions, scrub: Scrub) -> None:
        self._factory = factory
        self._writer = transactions.connection
        self._after_commit = transactions.after_commit
        self._scrub = scrub
        self.slack_bytes = 0
        """The space that `trim` would return to the file system, or 0 if it is not worth trimming."""
        self.wal_bytes = 0
        """The size of the WAL file, which is that of the largest transaction since it was truncated."""

    @property
    def has_slack(self) -> bool:
        """Whether `trim` has work to do."""
        return self.slack_bytes > 0

    def measure(self) -> None:
        """Update `slack_bytes` and `wal_bytes`. Call this after each commit. Raises apsw.Error, OSError."""
        factory = self._factory
        self.wal_bytes = factory.wal_size
        needed_pages = _pragma(self._writer, "page_count") - _releasable_pages(self._writer)
        unused_bytes = max(factory.size - needed_pages * _pragma(self._writer, "page_size"), self.wal_bytes)
        self.slack_bytes = unused_bytes if unused_bytes > factory.slack_allowed else 0

    def trim(self, pages_max: int) -> bool:
        """Take one step: release up to `pages_max` free pages, or truncate the files.

        Return whether another step should follow. If a full disk or a reader prevents the step, False is returned,
        while `has_slack` stays set. This interrupts a scrub.
        """
        self._scrub.interrupt("the store must return its unused space: free some disk space")
        with suppress(DiskFull), translating_errors(self._factory.name):
            pages = min(_releasable_pages(self._writer), pages_max)
            if pages and self._factory.wal_size < _WAL_BYTES:
                _release_pages(self._writer, pages)
                has_advanced = True
            else:
                has_advanced = self._factory.shrink(self._writer)
            self._after_commit()
            return has_advanced and self.has_slack
        return False  # The disk is full.


def _release_pages(connection: apsw.Connection, pages: int) -> None:
    """Shorten the database by up to `pages` free pages. Raises apsw.Error."""
    for released in range(0, pages, PAGES_MAX):
        connection.pragma("incremental_vacuum", min(pages - released, PAGES_MAX))


def _releasable_pages(writer: apsw.Connection) -> int:
    return _pragma(writer, "freelist_count") if _pragma(writer, "auto_vacuum") == _INCREMENTAL else 0


def _pragma(connection: apsw.Connection, name: str) -> int:
    return int(connection.pragma(name))
