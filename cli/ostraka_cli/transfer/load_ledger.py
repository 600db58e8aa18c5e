"""Remembers what a load has stored and left out, in a temporary file, so that its memory does not grow."""

import sqlite3
from collections.abc import Iterator, Sequence
from enum import IntEnum

from ostraka_cli.common.formats.reader import Record


class Omission(IntEnum):
    """The reason why a record was not loaded."""

    CONFLICT = 1
    """The key has another value."""
    UNKNOWN_EXPIRY = 2
    """The key had a TTL or a lease, the input does not say when it ends, and the key no longer exists."""


class Ledger:
    """The outcome of each record of one load. If a key occurs more than once, its last record counts."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")  # SQLite deletes this database when it is closed.
        self._database.execute("CREATE TABLE stored (digest INTEGER)")
        self._database.execute("CREATE TABLE omitted (key BLOB PRIMARY KEY, reason INTEGER) WITHOUT ROWID")
        self._has_omissions = False

    def close(self) -> None:
        """Delete the temporary file."""
        self._database.close()

    def add_stored(self, records: Sequence[Record]) -> None:
        """Note that the keys of these records now have their values."""
        digests = [(hash((record.key, record.value)),) for record in records]
        self._database.executemany("INSERT INTO stored VALUES (?)", digests)
        if self._has_omissions:
            self._database.executemany("DELETE FROM omitted WHERE key = ?", [(record.key,) for record in records])

    def has_stored(self, key: bytes, value: bytes) -> bool:
        """Return whether an earlier record of the input gave `key` this value."""
        # A load into an empty range never gets here, and so does not pay for the index.
        self._database.execute("CREATE INDEX IF NOT EXISTS by_digest ON stored (digest)")
        found = self._database.execute("SELECT 1 FROM stored WHERE digest = ?", (hash((key, value)),))
        return found.fetchone() is not None

    def add_omitted(self, key: bytes, reason: Omission) -> None:
        """Note that the record of `key` was not loaded."""
        self._has_omissions = True
        self._database.execute("REPLACE INTO omitted VALUES (?, ?)", (key, reason))

    def omitted(self, reason: Omission) -> Iterator[bytes]:
        """Yield the keys that were not loaded for this reason, in order."""
        for (key,) in self._database.execute("SELECT key FROM omitted WHERE reason = ? ORDER BY key", (reason,)):
            yield key
