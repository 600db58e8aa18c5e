"""Reads the cuts of a backup file, in short transactions that let another process extend the file meanwhile."""

import os
import shutil
import sqlite3
import tempfile
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO, Final, Literal, Self

from ostraka._protocol import row_hash
from ostraka._protocol.codec import Bytes, as_bytes
from ostraka._protocol.key_ranges import next_key
from ostraka._protocol.row_hash import RowFields
from ostraka._protocol.wall_times import is_unambiguous
from ostraka._util.clock import SystemWallClock
from ostraka._util.unix_time import timestamp
from ostraka.backup import _schema as schema
from ostraka.backup._database import (
    HEADER_BYTES,
    MAGIC,
    check_format,
    code_of,
    connect,
    decoding,
    explained,
    is_same_file,
    not_a_backup,
    sidecar,
    uri_of,
)
from ostraka.backup.errors import BackupDamaged, NoSuchCut
from ostraka.backup.model import Confirmation, Cut, Lease, Shard

__all__ = ["BackupReader"]

# The limits on what one transaction reads.
PAGE_ROWS = 2000
PAGE_BYTES = 1 << 20

LOCK_ATTEMPTS = 300
"""Limits the wait for a writer. Each attempt takes 1 s, and appending a large cut takes several seconds."""

_AT_CUT: Final = "cut <= :cut AND (until_cut IS NULL OR until_cut > :cut)"


class BackupReader:
    """An open backup. It is a context manager, and any one thread at a time may use it.

        with BackupReader("shop.db") as backup:
            for key, value, *_ in backup.rows(backup.latest):
                print(key, value)

    The reader sees the cuts that existed when it was opened. All methods block, and raise BackupFileError.
    It changes nothing, except that it rolls back the append of a killed process. On read-only media, it does that in a
    temporary copy.

    Attributes:
        name: The name of the file in messages.
        meta: The description of the source cluster.
        format: The version of the file's format.
        size_bytes: The size of the file.
        latest: The latest cut.
        is_verified: Whether `verification.verify` has found the whole file intact.
    """

    def __init__(self, path: str | os.PathLike[str], *, name: str | None = None) -> None:
        """Open the backup at `path`. Raises NotABackup, NewerFormat or BackupDamaged if it cannot be used."""
        self.name = name or os.fspath(path)
        self._path = Path(os.path.realpath(path))
        self._lock = threading.RLock()  # Closing a connection that another thread is using would crash the process.
        self._resources = ExitStack()
        self.is_verified = False
        self._intact_cuts: set[int] = set()
        with explained(self.name, "read"), self._resources:
            self._identity = self._path.stat()
            check_format(self._path, self.name)
            self._connect()
            with self.transaction() as connection, decoding(self.name):
                self.size_bytes = self._checked_size(connection)
                self.format: int = connection.execute("PRAGMA user_version").fetchone()[0]
                self.meta: dict[str, str] = dict(connection.execute("SELECT name, value FROM meta"))
                self.latest = self._read_cut(connection, latest_number(connection))
            self._resources = self._resources.pop_all()  # From here on, only `close` releases them.

    @classmethod
    def from_stream(cls, stream: BinaryIO, name: str = "standard input") -> Self:
        """Copy a backup from a pipe to a private temporary file, and open it. Closing the reader deletes the file."""
        with ExitStack() as resources:
            head = stream.read(HEADER_BYTES)
            if not head.startswith(MAGIC):
                raise not_a_backup(name, head)
            with explained(f"a temporary copy of {name} (in TMPDIR)", "write"):
                copy = _temporary_directory(resources) / "backup.db"
                with copy.open("wb") as out:
                    out.write(head)
                    shutil.copyfileobj(stream, out)

            reader = cls(copy, name=name)
            if os.name == "posix":  # The open file stays readable, and even a killed process leaves nothing behind.
                resources.close()

            # Elsewhere, the reader closes the file first, and then deletes its directory.
            resources.push(reader._resources)
            reader._resources = resources.pop_all()
            return reader

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the file."""
        with self._lock:
            self._resources.close()

    def cuts(self) -> Iterator[Cut]:
        """Yield all cuts, starting with the oldest."""
        return map(self.cut, range(1, self.latest.number + 1))

    def cut(self, number: int | None = None, at_ms: int | None = None) -> Cut:
        """Return the cut with a `number`, or the last one taken at or before the Unix time `at_ms`, or the latest.

        Raises NoSuchCut if there is none or a wrong clock has made it uncertain, and ValueError if both arguments are
        given.
        """
        if at_ms is not None:
            if number is not None:
                raise ValueError("select a cut either by its number or by a time, but not both")
            return self._cut_at(at_ms)
        if number is None:
            return self.latest

        latest = self.latest.number
        if not 1 <= number <= latest:
            raise NoSuchCut(f"{self.name} has no cut {number}: its latest is {latest}; see `ostraka backup info`")
        with self.transaction() as connection, decoding(self.name):
            return self._read_cut(connection, number)

    def _cut_at(self, at_ms: int) -> Cut:
        """Return the last cut that was taken at or before a Unix time. Raises NoSuchCut."""
        with self.transaction() as connection, decoding(self.name):
            select = "SELECT time_ms, cut FROM cuts WHERE cut <= ? ORDER BY cut"
            times = connection.execute(select, (self.latest.number,)).fetchall()
            if not is_unambiguous(times, at_ms, SystemWallClock().unix_ms()):
                raise NoSuchCut(
                    f"it is unknown which cut of {self.name} was the latest at {timestamp(at_ms)}, because a clock "
                    "is or was wrong; list the cuts with `ostraka backup info --all`, and select one with --cut"
                )

            number = max((cut for time_ms, cut in times if time_ms <= at_ms), default=0)
            if number:
                return self._read_cut(connection, number)

        raise NoSuchCut(
            f"{self.name} has no cut at or before {timestamp(at_ms)}: its first cut was taken at "
            f"{timestamp(self.cut(1).time_ms)}; choose a later time or an older backup"
        )

    def rows(self, cut: Cut, start: Bytes = b"", end: Bytes = b"", *, verify: bool = True) -> Iterator[RowFields]:
        """Yield the rows of `cut` in key order, from `start` to the exclusive `end`, which is unbounded if empty.

        Before it yields the first row of a cut, the reader compares all rows of that cut with their hash once, and
        raises BackupDamaged if they differ. Pass `verify=False` to save that time, or to salvage a damaged file.
        """
        return chain.from_iterable(self.pages(cut, start, end, verify=verify))

    def pages(
        self, cut: Cut, start: Bytes = b"", end: Bytes = b"", *, verify: bool = True
    ) -> Iterator[list[RowFields]]:
        """Yield the same rows as `rows`, in pages of about 1 MiB at most."""
        if verify and not self.is_verified:
            self._verify_rows(cut)

        start = as_bytes(start)  # SQLite sorts all text before any key.
        end = as_bytes(end)
        in_range = _range_condition(end)
        select = (
            f"SELECT {schema.ROW_COLUMNS} FROM kv WHERE {in_range} UNION ALL "
            f"SELECT {schema.ROW_COLUMNS} FROM history WHERE {in_range} AND until_cut > :cut ORDER BY key"
        )
        while True:
            with self.transaction() as connection, decoding(self.name):
                page = schema.row_fields(page_of(connection, select, {"start": start, "end": end, "cut": cut.number}))
                if not page:
                    return
                last_key, *_ = page[-1]
                start = next_key(last_key)
            yield page

    def _verify_rows(self, cut: Cut) -> None:
        if cut.number in self._intact_cuts:
            return
        total = 0
        with decoding(self.name):
            for page in self.pages(cut, verify=False):
                total = row_hash.combine(total, row_hash.hash_rows(page))
        if total != cut.row_hash:
            raise BackupDamaged.because(self.name, f"the keys of cut {cut.number} do not match their hash")
        self._intact_cuts.add(cut.number)

    def latest_cut_with_keys(self, start: Bytes, end: Bytes = b"") -> Cut | None:
        """Return the latest cut that has a key in a range, which is given as for `rows`, or None if no cut has one."""
        start = as_bytes(start)  # SQLite sorts all text before any key.
        end = as_bytes(end)
        in_range = _range_condition(end)

        # If no current row is in the range, the result is the cut before the one that ended the last such row.
        select = (
            f"SELECT CASE WHEN EXISTS (SELECT 1 FROM kv WHERE {in_range}) THEN :cut "
            f"ELSE (SELECT min(max(until_cut) - 1, :cut) FROM history WHERE {in_range}) END"
        )
        with self.transaction() as connection, decoding(self.name):
            (number,) = connection.execute(select, {"start": start, "end": end, "cut": self.latest.number}).fetchone()
            return self._read_cut(connection, number) if number else None

    def leases(self, cut: Cut) -> Iterator[Lease]:
        """Yield the leases of `cut` in a stable order. They include the lease of every row.

        Raises BackupDamaged after the last one if they do not match the cut's hash.
        """
        return (_lease(row, cut) for row in self._versions(cut, "lease", schema.LEASE_AS_ROW, cut.lease_hash))

    def find_leases(self, cut: Cut, ids: Iterable[int]) -> dict[int, Lease]:
        """Return the leases of `cut` that have the given ids, which are those of a page of rows. The id 0 is ignored.

        Raises BackupDamaged if the cut lacks one of them.
        """
        select = f"SELECT {schema.LEASE_AS_ROW} FROM lease_versions WHERE lease = :id AND {_AT_CUT} ORDER BY cut DESC"
        found = {}
        with self.transaction() as connection, decoding(self.name):
            for lease in set(ids) - {0}:
                rows = schema.row_fields(connection.execute(f"{select} LIMIT 1", {"id": str(lease), "cut": cut.number}))
                if not rows:
                    raise BackupDamaged.because(self.name, f"lease {lease} of cut {cut.number} is missing")
                found[lease] = _lease(rows[0], cut)
        return found

    def settings(self, cut: Cut) -> dict[bytes, bytes]:
        """Return the cluster settings of `cut`. Raises BackupDamaged if they do not match the cut's hash."""
        rows = self._versions(cut, "setting", schema.SETTING_AS_ROW, cut.settings_hash)
        return dict(sorted((key, value) for key, value, *_ in rows))

    def _versions(
        self, cut: Cut, noun: Literal["lease", "setting"], columns: str, expected_hash: int
    ) -> Iterator[RowFields]:
        """Yield the leases or the settings of a cut as rows. Raises BackupDamaged if they have another hash."""
        # The rowid is the last column, and serves as the cursor between transactions.
        select = f"SELECT {columns}, rowid FROM {noun}_versions WHERE rowid > :after AND {_AT_CUT} ORDER BY rowid"
        after = 0
        total = 0
        while True:
            with self.transaction() as connection, decoding(self.name):
                stored = page_of(connection, select, {"after": after, "cut": cut.number})
                page = schema.row_fields(row[:-1] for row in stored)
                total = row_hash.combine(total, row_hash.hash_rows(page))
            if not page:
                break
            *_, after = stored[-1]
            yield from page

        if total != expected_hash:
            raise BackupDamaged.because(self.name, f"the {noun}s of cut {cut.number} do not match their hash")

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """Provide a read-only connection in a transaction. No cut can be appended until the `with` block ends.

        A nested block belongs to the transaction of the outer one.
        """
        with self._lock, explained(self.name, "read"):
            if self._connection.in_transaction:
                yield self._connection
                return

            self._begin()
            try:
                yield self._connection
            finally:
                self._connection.rollback()

    def _connect(self) -> None:
        self._connection = self._resources.enter_context(closing(connect(uri_of(self._path, "mode=ro"))))

    def _begin(self) -> None:
        """Begin a transaction. Wait for an append that is in progress, and undo one whose process was killed."""
        for attempt in range(1, LOCK_ATTEMPTS + 1):
            self._connection.execute("BEGIN")
            try:
                self._connection.execute("PRAGMA schema_version")  # This takes the shared lock.
                return
            except sqlite3.Error as error:
                self._connection.rollback()
                code = code_of(error)
                needs_rollback = code == sqlite3.SQLITE_READONLY_ROLLBACK
                can_retry = needs_rollback or code == sqlite3.SQLITE_BUSY
                if not can_retry or attempt == LOCK_ATTEMPTS:
                    raise
                if needs_rollback:
                    self._roll_back()

    def _roll_back(self) -> None:
        """Undo the append of a process that was killed. If the file is read-only, continue with a temporary copy."""
        try:
            with closing(connect(uri_of(self._path, "mode=rw"))) as connection:
                connection.execute("PRAGMA schema_version")  # The first read of a writer applies the journal.
        except sqlite3.Error as error:
            if code_of(error) == sqlite3.SQLITE_BUSY:  # Another process has the lock, so `_begin` tries again.
                return
            if not is_same_file(self._path, self._identity):  # The journal belongs to a file that replaced this one.
                raise
            copy = _temporary_directory(self._resources) / "backup.db"
            for suffix in ("-journal", ""):
                shutil.copyfile(sidecar(self._path, suffix), sidecar(copy, suffix))
            self._path = copy
            self._connect()

    def _checked_size(self, connection: sqlite3.Connection) -> int:
        """Return the size of the file. SQLite itself does not notice that a part of the last page is missing."""
        (pages,) = connection.execute("PRAGMA page_count").fetchone()
        (page_size,) = connection.execute("PRAGMA page_size").fetchone()
        (mode,) = connection.execute("PRAGMA journal_mode").fetchone()
        expected: int = pages * page_size
        status = self._path.stat()

        # The sizes may differ if another tool has enabled a write-ahead log, or if the path now names another file.
        if status.st_size < expected and mode != "wal" and os.path.samestat(status, self._identity):
            raise BackupDamaged.because(self.name, f"it is truncated to {status.st_size:,} of {expected:,} bytes")
        return expected

    def _read_cut(self, connection: sqlite3.Connection, number: int) -> Cut:
        """Read the description of a cut, and verify it against the chain of checksums."""

        def select(columns: str, table: str) -> list[Any]:
            return connection.execute(f"SELECT {columns} FROM {table} WHERE cut = ? ORDER BY 1", (number,)).fetchall()

        found = select(
            "time, time_ms, consistent, keys, size_bytes, leases, changes, row_hash, lease_hash, settings_hash, "
            "checksum",
            "cuts",
        )
        if not found:  # In a file without any cut, the latest number is 0.
            raise BackupDamaged.because(self.name, f"cut {max(number, 1)} is missing")

        previous_checksum = self._checksum_before(connection, number)
        shown_time, time_ms, consistent, keys, size, leases, changes, *hashes, checksum = found[0]
        row_hash_hex, lease_hash_hex, settings_hash_hex = hashes
        cut = Cut(
            number=number,
            time_ms=time_ms,
            shards=tuple(map(Shard._make, select("start_key, revision, generation, token_base", "shards"))),
            consistent=consistent == 1,
            missing=tuple(select("start_key, end_key", "missing_ranges")),
            keys=keys,
            size_bytes=size,
            leases=leases,
            changes=changes,
            row_hash=int(row_hash_hex, 16),
            lease_hash=int(lease_hash_hex, 16),
            settings_hash=int(settings_hash_hex, 16),
            confirmation=self._read_confirmation(connection, number, checksum),
        )
        if checksum != schema.cut_checksum(previous_checksum, cut) or shown_time != timestamp(time_ms):
            raise BackupDamaged.because(self.name, f"the description of cut {number} does not match its checksum")
        return cut

    def _checksum_before(self, connection: sqlite3.Connection, number: int) -> str:
        """Return the checksum that precedes that of a cut in the chain, which starts with the table `meta`."""
        if number <= 1:
            return schema.meta_checksum(self.meta)
        found = connection.execute("SELECT checksum FROM cuts WHERE cut = ?", (number - 1,)).fetchall()
        if not found:
            raise BackupDamaged.because(self.name, f"cut {number - 1} is missing")
        checksum: str = found[0][0]
        return checksum

    def _read_confirmation(self, connection: sqlite3.Connection, number: int, cut_checksum: str) -> Confirmation:
        """Read and verify the confirmation of a cut. Without one, the cut is unconfirmed."""
        # The files of release 0.3 lack the table.
        has_table = connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'confirmations'").fetchall()
        select = "SELECT confirmed, reason, dissent, checksum FROM confirmations WHERE cut = ?"
        found = connection.execute(select, (number,)).fetchall() if has_table else []
        if not found:
            return Confirmation()

        confirmed, reason, dissent, stored = found[0]
        confirmation = Confirmation(confirmed == 1, reason, dissent)
        if stored != schema.confirmation_checksum(cut_checksum, confirmation):
            raise BackupDamaged.because(self.name, f"the confirmation of cut {number} does not match its checksum")
        return confirmation


def latest_number(connection: sqlite3.Connection) -> int:
    """Return the number of the latest cut in the database, or 0 if it has none."""
    return connection.execute("SELECT max(cut) FROM cuts").fetchone()[0] or 0


def page_of(connection: sqlite3.Connection, select: str, parameters: dict[str, Any] | Sequence[Any]) -> list[Any]:
    """Return as many of the first rows of a query as fit in a page. Its first two columns are a key and a value."""
    page = []
    size = 0
    with closing(connection.execute(f"{select} LIMIT {PAGE_ROWS}", parameters)) as cursor:
        for row in cursor:
            page.append(row)
            size += len(row[0]) + len(row[1])
            if size >= PAGE_BYTES:
                break
    return page


def _range_condition(end: bytes) -> str:
    """Return the SQL condition for the rows from `:start` to `:end` that were stored by the cut `:cut`."""
    condition = "key >= :start AND cut <= :cut"
    return f"{condition} AND key < :end" if end else condition


def _lease(row: RowFields, cut: Cut) -> Lease:
    """Convert a lease from the form in which it is hashed. One without a deadline is being kept alive."""
    _, owner, ttl_ms, expires_ms, of_key, lease = row
    remaining_ms = expires_ms - cut.time_ms if expires_ms else ttl_ms
    return Lease(lease, ttl_ms, remaining_ms, bool(of_key), owner.decode(errors="replace"))


def _temporary_directory(resources: ExitStack) -> Path:
    return Path(resources.enter_context(tempfile.TemporaryDirectory(prefix="ostraka-backup-")))
