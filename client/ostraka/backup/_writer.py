"""Writes a backup file: `BackupWriter` creates it with its first cut, and `CutWriter` appends a cut.

Both collect their input without touching the existing file, and change that file only in `commit`. All methods block
and raise BackupFileError. Any one thread at a time may use a writer.

A *cut* is the state of the cluster at one position. A lease is *unlisted* if a row of the cut has it, but it was not
passed to `add_leases`.

A writer that may have lost input cannot commit. BackupBusy is the only error after which a commit can be repeated.
"""

import os
import sqlite3
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self

from ostraka._protocol import row_hash
from ostraka._protocol.row_hash import RowFields
from ostraka._protocol.values import Event
from ostraka._util import presence
from ostraka._util.atomic_file import replacing
from ostraka._util.unix_time import timestamp
from ostraka.backup import _lease_versions as lease_versions
from ostraka.backup import _schema as schema
from ostraka.backup._database import (
    check_format,
    connect,
    decoding,
    explained,
    is_same_file,
    primary_code_of,
    sidecar,
    uri_of,
)
from ostraka.backup._schema import ROW_COLUMNS, STORED_COLUMNS, is_text
from ostraka.backup.errors import BackupChanged, BackupDamaged, BackupFileError, NewerFormat, NotABackup
from ostraka.backup.model import Confirmation, Cut, Shard
from ostraka.backup.reader import BackupReader

MODE: Final = 0o600
ROWS_PER_STATEMENT: Final = 100  # Old versions of SQLite allow 999 parameters.

_LEASED_ROWS: Final = "SELECT key, lease FROM kv WHERE lease IS NOT NULL"
_LEASED_ROWS_OF_UPDATE: Final = """SELECT key, lease FROM staged WHERE lease IS NOT NULL
    UNION ALL SELECT kv.key, kv.lease FROM lease_versions AS old CROSS JOIN kv ON kv.lease = old.lease
    WHERE old.until_cut IS NULL AND old.lease NOT IN (SELECT lease FROM listed)
    AND kv.key NOT IN (SELECT key FROM staged)"""
"""The rows of a new cut whose leases may be unlisted. The join starts from the leases, so it visits no other keys."""

type Confirm = Callable[[int], Confirmation]
"""Compares the row hash of a cut with the replicas. It may raise an error, which prevents the commit."""


@dataclass(slots=True)
class _Totals:
    """The number, size and hash of a set of rows."""

    count: int = 0
    size_bytes: int = 0
    hash: int = 0

    def add(self, rows: Sequence[RowFields], sign: int = 1) -> None:
        """Add rows, or subtract them if `sign` is -1."""
        self.count += sign * len(rows)
        self.size_bytes += sign * sum(len(key) + len(value) for key, value, _, _, _, _ in rows)
        self.hash = row_hash.combine(self.hash, sign * row_hash.hash_rows(rows))

    def add_stored(self, rows: sqlite3.Cursor, sign: int = 1) -> None:
        while page := rows.fetchmany(16):  # A value can have several megabytes.
            self.add(schema.row_fields(page), sign)


class _Abandoned(Exception):
    """Makes the context managers of a writer that was not committed discard their work."""


class _Writer:
    """The part of writing a cut that is the same for the first cut and for later ones."""

    _connection: sqlite3.Connection
    _resources: ExitStack

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._name = os.fspath(path)
        self._path = Path(os.path.realpath(path))
        self._is_unusable = False
        """Whether no commit is possible, because the writer is closed, is adding input, or may have lost some."""
        self._lock = threading.RLock()  # Closing a connection that another thread is using would crash the process.

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Release all resources, and discard the cut if it has not been committed."""
        # The resources must see an exception, because a normal exit would give the temporary file its final name.
        with self._lock, suppress(_Abandoned), self._resources:
            self._is_unusable = True
            raise _Abandoned

    def add_leases(self, leases: Iterable[tuple[int, int, int, bool, str]]) -> None:
        """Add some of the cut's leases, as `Lease` tuples. If an id repeats, the longest remaining time is kept."""
        with self._essential_step():
            lease_versions.stage(self._connection, leases)

    def unlisted_keys(self, after: bytes) -> list[tuple[bytes, int]]:
        """Return a page of the keys that `find_unlisted` has found, in key order and with the ids of their leases."""
        with self._lock, explained(self._name, "write"):
            return lease_versions.unlisted_page(self._connection, after)

    @contextmanager
    def _essential_step(self) -> Iterator[None]:
        """Run a block in a transaction. If it fails, the cut may be incomplete or invalid, so no commit is possible."""
        self._check_usable()
        self._is_unusable = True  # An exception skips the reset below.
        with self._lock, explained(self._name, "write"):
            self._connection.execute("BEGIN")
            yield
            self._connection.execute("COMMIT")
        self._is_unusable = False

    def _check_usable(self) -> None:
        if self._is_unusable:
            raise BackupFileError(f"cannot write {self._name}, because the writer is closed or has failed")

    def _record(
        self,
        *,
        previous: Cut | None,
        previous_checksum: str,
        rows: _Totals,
        changes: int,
        time_ms: int,
        shards: Iterable[Shard],
        settings: Mapping[bytes, bytes] | None,
        consistent: bool,
        missing: Iterable[tuple[bytes, bytes]],
        confirm: Confirm | None,
    ) -> Cut:
        """Write the leases, the settings and the description of a cut whose rows are in the table `kv`.

        For the first cut, `previous` is None, and `previous_checksum` is that of the table `meta`.
        """
        connection = self._connection
        number = previous.number + 1 if previous else 1
        lease_versions.record(connection, number, time_ms)
        self._record_settings(number, settings or {})

        # The hashes continue from the previous cut, so that an append cannot hide earlier damage to the file.
        lease_totals = _Totals(count=previous.leases, hash=previous.lease_hash) if previous else _Totals()
        setting_totals = _Totals(hash=previous.settings_hash) if previous else _Totals()
        self._add_changes(lease_totals, f"SELECT {schema.LEASE_AS_ROW} FROM lease_versions", number)
        self._add_changes(setting_totals, f"SELECT {schema.SETTING_AS_ROW} FROM setting_versions", number)

        cut = Cut(
            number=number,
            time_ms=time_ms,
            shards=tuple(sorted(shards)),
            consistent=consistent,
            missing=tuple(sorted(missing)),
            keys=rows.count,
            size_bytes=rows.size_bytes,
            leases=lease_totals.count,
            changes=changes,
            row_hash=rows.hash,
            lease_hash=lease_totals.hash,
            settings_hash=setting_totals.hash,
            confirmation=confirm(rows.hash) if confirm else Confirmation(),
        )

        self._insert_description(cut, previous_checksum, was_compared=confirm is not None)
        return cut

    def _insert_description(self, cut: Cut, previous_checksum: str, *, was_compared: bool) -> None:
        """Write the rows that describe a cut. Only a cut that `was_compared` with the replicas gets a confirmation."""
        connection = self._connection
        number = cut.number
        connection.executemany("INSERT INTO shards VALUES (?, ?, ?, ?, ?)", [(number, *shard) for shard in cut.shards])
        connection.executemany("INSERT INTO missing_ranges VALUES (?, ?, ?)", [(number, *gap) for gap in cut.missing])

        counts = (cut.keys, cut.size_bytes, cut.leases, cut.changes)
        hashes = map(schema.hash_text, (cut.row_hash, cut.lease_hash, cut.settings_hash))
        with decoding(self._name):
            checksum = schema.cut_checksum(previous_checksum, cut)
        connection.execute(
            "INSERT INTO cuts VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (number, timestamp(cut.time_ms), cut.time_ms, cut.consistent, *counts, *hashes, checksum),
        )

        # A confirmation is outside the chain of checksums, because the files of release 0.3 have none.
        if was_compared:
            row = (number, *cut.confirmation, schema.confirmation_checksum(checksum, cut.confirmation))
            connection.execute("INSERT INTO confirmations VALUES (?, ?, ?, ?, ?)", row)

    def _add_changes(self, totals: _Totals, select: str, number: int) -> None:
        """Add the versions that begin with the cut `number` to `totals`, and subtract those that it ends."""
        execute = self._connection.execute
        with decoding(self._name):
            totals.add_stored(execute(f"{select} WHERE until_cut IS NULL AND cut = ?", (number,)))
            totals.add_stored(execute(f"{select} WHERE until_cut = ?", (number,)), sign=-1)

    def _record_settings(self, number: int, settings: Mapping[bytes, bytes]) -> None:
        before = dict(self._connection.execute("SELECT key, value FROM setting_versions WHERE until_cut IS NULL"))
        self._connection.executemany(
            "UPDATE setting_versions SET until_cut = ? WHERE until_cut IS NULL AND key = ?",
            [(number, key) for key, value in before.items() if settings.get(key) != value],
        )
        self._connection.executemany(
            "INSERT INTO setting_versions VALUES (?, ?, ?, NULL)",
            [(key, value, number) for key, value in sorted(settings.items()) if before.get(key) != value],
        )


class BackupWriter(_Writer):
    """Creates a backup in a temporary file, which `commit` renames to its final name.

    Example:
        with BackupWriter("shop.db") as writer:
            writer.add_rows(rows)
            writer.add_leases(leases)
            writer.commit(time_ms=now_ms, shards=shards, meta={"cluster_id": cluster_id})
    """

    def __init__(self, path: str | os.PathLike[str], *, overwrite: bool = False) -> None:
        """Start a backup that will replace the file at `path`, if there is one.

        Unless `overwrite` is true, raises NotABackup or NewerFormat if that file is neither empty nor a backup in a
        known format.
        """
        super().__init__(path)
        self._overwrite = overwrite
        self._rows = _Totals()
        self._cut: Cut | None = None
        """The cut, once the temporary file is complete and only needs its final name."""
        with explained(self._name, "write"), ExitStack() as resources:
            self._check_replaceable()
            self._partial = resources.enter_context(replacing(self._path, MODE))
            # The file is private, and is discarded after any failure. It therefore needs neither locks nor a journal.
            uri = uri_of(Path(self._partial.name), "mode=rw&nolock=1")
            self._connection = resources.enter_context(closing(connect(uri)))
            self._connection.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
            schema.create_tables(self._connection)
            lease_versions.prepare(self._connection)
            self._resources = resources.pop_all()

    @property
    def directory(self) -> Path:
        """The directory in which the backup is being written."""
        return self._path.parent

    def add_rows(self, rows: Iterable[RowFields]) -> None:
        """Add a page of rows. Key order is fastest. Raises ValueError if a key has already been added."""
        with self._essential_step():
            page = list(rows)
            self._rows.add(page)
            try:
                _insert(self._connection, "INSERT OR FAIL INTO kv", page)
            except sqlite3.IntegrityError as error:
                raise ValueError("a key was added to the backup twice") from error

    def find_unlisted(self, time_ms: int) -> None:
        """Find the keys whose leases were not added, after all rows were. `add_leases` can then extend those leases."""
        with self._essential_step():
            lease_versions.stage_unlisted(self._connection, _LEASED_ROWS, time_ms)

    def commit(
        self,
        *,
        time_ms: int,
        shards: Iterable[Shard],
        meta: Mapping[str, str] | None = None,
        settings: Mapping[bytes, bytes] | None = None,
        consistent: bool = True,
        missing: Iterable[tuple[bytes, bytes]] = (),
        confirm: Confirm | None = None,
        verify: Callable[[Path], None] | None = None,
        before_replacing: Callable[[], None] = lambda: None,
    ) -> Cut:
        """Complete the backup, make it durable under its final name, and return its cut.

        `meta` describes the source cluster, and `settings` are its cluster settings. `verify` receives the temporary
        path of the complete backup, which is discarded if that call raises an error. `before_replacing` is called
        once the existing file can no longer be extended, and may raise an error to keep it. `Cut` explains the other
        arguments. Raises BackupBusy if the file that is to be replaced is being extended; the call can be repeated.
        """
        if self._cut is None:  # Otherwise an earlier call has completed the file, and has then raised BackupBusy.
            with self._essential_step():
                meta = meta or {}
                self._connection.executemany("INSERT INTO meta VALUES (?, ?)", sorted(meta.items()))
                lease_versions.stage_unlisted(self._connection, _LEASED_ROWS, time_ms)
                cut = self._record(
                    previous=None,
                    previous_checksum=schema.meta_checksum(meta),
                    rows=self._rows,
                    changes=0,
                    time_ms=time_ms,
                    shards=shards,
                    settings=settings,
                    consistent=consistent,
                    missing=missing,
                    confirm=confirm,
                )
            with self._essential_step():
                os.fsync(self._partial.fileno())  # The data must be durable before the header calls it complete.
                self._connection.execute(f"PRAGMA application_id = {schema.APPLICATION_ID}")
            if verify is not None:
                with self._essential_step():
                    verify(Path(self._partial.name))
            self._cut = cut

        with self._lock, explained(self._name, "write"):
            self._check_usable()
            self._check_replaceable()
            with _excluding_appends(self._path):
                before_replacing()
                self._is_unusable = True
                self._resources.close()  # This gives the file its final name.
        return self._cut

    def _check_replaceable(self) -> None:
        if not presence.exists(self._path):
            return
        if not presence.is_file(self._path):
            raise BackupFileError(f"cannot write {self._name}, because it is not a regular file; choose another path")
        if self._overwrite or not self._path.stat().st_size:
            return
        try:
            check_format(self._path, self._name)
        except BackupDamaged:  # It is a backup, so the caller decides whether it may be replaced.
            pass
        except (NotABackup, NewerFormat) as error:
            kind = "a backup from a newer release" if isinstance(error, NewerFormat) else "not a backup"
            raise type(error)(f"{self._name} exists and is {kind}; remove it, or choose another path") from error


@contextmanager
def _excluding_appends(path: Path) -> Iterator[None]:
    """Keep writers out of a file that is about to be replaced, and remove its journals.

    SQLite finds a journal by its name, so it would apply one that a killed process has left to the new file.
    """
    with ExitStack() as lock:
        if presence.exists(path) and path.stat().st_size:
            try:
                connection = lock.enter_context(closing(connect(uri_of(path, "mode=rw"))))
                connection.execute("PRAGMA journal_mode = DELETE")  # This applies the journals to the old file.
                connection.execute("BEGIN IMMEDIATE")
            except sqlite3.Error as error:
                if primary_code_of(error) == sqlite3.SQLITE_BUSY:
                    raise  # After any other error, no writer can use the file either.
        for suffix in ("-journal", "-wal", "-shm"):
            sidecar(path, suffix).unlink(missing_ok=True)
        if sys.platform == "win32":  # Windows does not replace a file that any process has open.
            lock.close()
        yield


class CutWriter(_Writer):
    """Appends one cut to a backup. The changes wait in a temporary database until `commit` applies them atomically.

        with CutWriter("shop.db") as writer:
            writer.add_events(changes_after(writer.previous.position))
            writer.add_leases(all_leases)
            writer.commit(time_ms=now_ms, shards=shards)

    Attributes:
        previous: The latest cut of the file, to which the changes are applied.
        meta: The description of the source cluster.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Start a cut of the backup at `path`. Raises NotABackup, NewerFormat or BackupDamaged if it cannot be used."""
        super().__init__(path)
        with explained(self._name, "read"):
            self._identity = self._path.stat()
        with BackupReader(path) as backup, backup.transaction() as connection:
            self.previous = backup.latest
            self.meta = backup.meta
            select = "SELECT checksum FROM cuts WHERE cut = ?"
            (self._checksum,) = connection.execute(select, (self.previous.number,)).fetchone()
        with explained(self._name, "write"), ExitStack() as resources:
            self._connection = resources.enter_context(closing(connect("")))  # This is a temporary database.
            self._connection.execute(f"CREATE TABLE staged ({STORED_COLUMNS}, UNIQUE (key))")
            lease_versions.prepare(self._connection)
            self._resources = resources.pop_all()

    def add_events(self, events: Iterable[Event]) -> None:
        """Add a page of changes since the previous cut. Those of one key must be in order; only the last is kept."""
        with self._essential_step():
            last = {event.key: event for event in events}.values()
            puts = [_row_of(event) for event in last if event.kind == "put"]
            _insert(self._connection, "REPLACE INTO staged", puts)
            deletes = [(event.key,) for event in last if event.kind == "delete"]
            self._connection.executemany("REPLACE INTO staged (key) VALUES (?)", deletes)

    def find_unlisted(self, time_ms: int) -> None:
        """Do the same as `BackupWriter.find_unlisted`, without changing the file. It raises like `commit`."""
        self._check_usable()
        with self._lock, explained(self._name, "write"), self._exclusive_transaction():
            lease_versions.stage_unlisted(self._connection, _LEASED_ROWS_OF_UPDATE, time_ms)

    def commit(
        self,
        *,
        time_ms: int,
        shards: Iterable[Shard],
        settings: Mapping[bytes, bytes] | None = None,
        consistent: bool = True,
        missing: Iterable[tuple[bytes, bytes]] = (),
        confirm: Confirm | None = None,
    ) -> Cut:
        """Append the cut durably, and return it. The arguments are those of `BackupWriter.commit`.

        Raises:
            BackupBusy: Another program is using the file. The call can be repeated.
            BackupChanged: Another process has extended or replaced the file since this writer was created.
        """
        self._check_usable()
        with self._lock, explained(self._name, "write"), self._exclusive_transaction():
            self._connection.execute(schema.CREATE_CONFIRMATIONS.format(database="backup"))
            lease_versions.stage_unlisted(self._connection, _LEASED_ROWS_OF_UPDATE, time_ms)
            rows, changes = self._apply_staged(self.previous.number + 1)
            return self._record(
                previous=self.previous,
                previous_checksum=self._checksum,
                rows=rows,
                changes=changes,
                time_ms=time_ms,
                shards=shards,
                settings=settings,
                consistent=consistent,
                missing=missing,
                confirm=confirm,
            )

    @contextmanager
    def _exclusive_transaction(self) -> Iterator[None]:
        """Attach the backup and lock it, provided that it is still as it was. It is closed between attempts."""
        connection = self._connection
        if not is_same_file(self._path, self._identity):
            raise self._changed_error()
        connection.execute("ATTACH ? AS backup", (uri_of(self._path, "mode=rw"),))
        try:
            connection.execute("PRAGMA backup.synchronous = EXTRA")
            connection.execute("PRAGMA fullfsync = ON")
            connection.execute("BEGIN EXCLUSIVE")

            # Another process may have replaced or extended the file before the lock was granted.
            latest = connection.execute("SELECT checksum FROM cuts ORDER BY cut DESC LIMIT 1").fetchall()
            if not is_same_file(self._path, self._identity) or latest != [(self._checksum,)]:
                raise self._changed_error()
            yield
            connection.execute("COMMIT")
        except BaseException as error:
            # A locked file is the only failure after which a commit can be repeated.
            is_busy = isinstance(error, sqlite3.Error) and primary_code_of(error) == sqlite3.SQLITE_BUSY
            if not is_busy:
                self._is_unusable = True
            with suppress(sqlite3.Error):
                connection.rollback()
                if self._is_unusable and is_same_file(self._path, self._identity):
                    # After an I/O error, SQLite leaves the rollback to the next transaction.
                    connection.execute("PRAGMA backup.schema_version").fetchall()
            raise
        finally:
            with suppress(sqlite3.Error):
                connection.execute("DETACH backup")

    def _changed_error(self) -> BackupChanged:
        return BackupChanged(
            f"another process has extended, replaced or moved {self._name}, so this cut was not written; run only "
            "one backup command for a file at a time"
        )

    def _apply_staged(self, number: int) -> tuple[_Totals, int]:
        """Apply the changes to `kv` and keep the old rows in `history`. Return the totals and the number of changes."""
        execute = self._connection.execute
        # A delete is staged with a NULL value. It is no change if the previous cut did not have the key.
        execute("DELETE FROM staged WHERE value IS NULL AND NOT EXISTS (SELECT 1 FROM kv WHERE kv.key = staged.key)")

        replaced = "kv WHERE key IN (SELECT key FROM staged)"
        puts = "staged WHERE value IS NOT NULL ORDER BY key"
        rows = _Totals(self.previous.keys, self.previous.size_bytes, self.previous.row_hash)
        with decoding(self._name):
            rows.add_stored(execute(f"SELECT {ROW_COLUMNS} FROM {replaced}"), sign=-1)
        rows.add_stored(execute(f"SELECT {ROW_COLUMNS} FROM {puts}"))

        execute(f"INSERT INTO history SELECT {STORED_COLUMNS}, ? FROM {replaced}", (number,))
        execute(f"DELETE FROM {replaced}")
        execute(f"INSERT INTO kv SELECT {ROW_COLUMNS}, key_is_text, value_is_text, ? FROM {puts}", (number,))
        (changes,) = execute("SELECT count(*) FROM staged").fetchone()
        return rows, changes


def _row_of(put: Event) -> RowFields:
    return put.key, put.value, put.create_revision, put.revision, put.version, put.lease


def _insert(connection: sqlite3.Connection, statement: str, rows: Sequence[RowFields]) -> None:
    """Insert rows with their text flags and the cut number 1. Each statement inserts many rows, for speed.

    That number is right for a new backup. `_apply_staged` replaces it when it moves staged rows into the file.
    Python's sqlite3 module searches for an adapter whenever it binds bytes, a bool or None, so those are avoided.
    """
    for start in range(0, len(rows), ROWS_PER_STATEMENT):
        chunk = rows[start : start + ROWS_PER_STATEMENT]
        fields = list[Any]()
        for key, value, created, modified, version, lease in chunk:
            fields += bytearray(key), bytearray(value), created, modified, version
            # The statement turns a lease of 0 into NULL.
            fields += str(lease) if lease else 0, int(is_text(key)), int(is_text(value))
        values = ", ".join(["(?, ?, ?, ?, ?, nullif(?, 0), ?, ?, 1)"] * len(chunk))
        connection.execute(f"{statement} VALUES {values}", fields)
