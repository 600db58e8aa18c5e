"""Opens a backup as a SQLite database, recognizes files that are not backups, and explains SQLite's errors."""

import os
import sqlite3
import stat
import struct
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

from ostraka.backup import _schema as schema
from ostraka.backup.errors import BackupBusy, BackupDamaged, BackupFileError, NewerFormat, NotABackup

MAGIC: Final = b"SQLite format 3\0"
"""The first bytes of every SQLite database."""

HEADER_BYTES: Final = 100
"""The size of the header of a SQLite database."""
_APPLICATION_ID_IN_HEADER: Final = slice(68, 72)

LOCK_WAIT_S: Final = 1.0
"""The time for which one statement waits for a lock. SQLite cannot be interrupted while it waits."""

ETCD_MAGIC: Final = struct.pack("<QHHII", 0, 4, 0, 0, 0xED0CDAED)
"""The first bytes of etcd's database, which are the header of a meta page and the magic number of bbolt."""

ETCD_SNAPSHOT: Final = (
    "a snapshot from etcd, which Ostraka cannot read; restore it with `etcdutl snapshot restore`, start etcd on the "
    "result, and copy its keys with `ostraka etcd import ENDPOINT`"
)
"""Describes such a file, and names the remedy."""


def uri_of(path: Path, options: str) -> str:
    """Return the URI of a database. Characters such as `?`, `#` and `%` in `path` are escaped."""
    return f"{path.absolute().as_uri()}?{options}"


def connect(uri: str) -> sqlite3.Connection:
    """Open a connection that begins no implicit transactions, and that any one thread at a time may use."""
    connection = sqlite3.connect(uri, timeout=LOCK_WAIT_S, isolation_level=None, check_same_thread=False, uri=True)
    connection.text_factory = lambda data: data.decode(errors="backslashreplace")
    return connection


def code_of(error: sqlite3.Error) -> int:
    """Return the extended result code of an error, or SQLITE_MISUSE if Python's module raised it."""
    return getattr(error, "sqlite_errorcode", sqlite3.SQLITE_MISUSE)


def primary_code_of(error: sqlite3.Error) -> int:
    """Return the primary result code of an error, which is the lowest byte of its extended code."""
    return code_of(error) & 0xFF


def sidecar(path: Path, suffix: str) -> Path:
    """Return the path of a file that SQLite keeps next to the database `path`, such as its journal."""
    return path.with_name(path.name + suffix)


def is_same_file(path: Path, identity: os.stat_result) -> bool:
    """Return whether `path` still names the file whose status was `identity`."""
    try:
        return os.path.samestat(path.stat(), identity)
    except FileNotFoundError:
        return False


@contextmanager
def explained(name: str, verb: str) -> Iterator[None]:
    """Convert the errors of SQLite and of the operating system to BackupFileError. `verb` is "read" or "write"."""
    try:
        yield
    except BackupFileError:
        raise
    except OSError as error:
        raise BackupFileError(f"cannot {verb} {name}: {error.strerror or error}") from error
    except sqlite3.Error as error:
        raise _explanation(error, name, verb) from error


@contextmanager
def decoding(name: str) -> Iterator[None]:
    """Raise BackupDamaged if the block fails on a stored value. SQLite accepts a value of any type in any column."""
    try:
        yield
    except (TypeError, ValueError, AttributeError, OverflowError, struct.error) as error:
        raise BackupDamaged.because(name, "a column has a value of the wrong type or range") from error


def _explanation(error: sqlite3.Error, name: str, verb: str) -> BackupFileError:
    match primary_code_of(error):
        case sqlite3.SQLITE_BUSY:
            return BackupBusy(f"cannot {verb} {name}, because another program has locked it; end that program's query")
        case sqlite3.SQLITE_CORRUPT | sqlite3.SQLITE_NOTADB:
            return BackupDamaged.because(name, f"it is truncated or corrupted ({error})")
        case sqlite3.SQLITE_ERROR | sqlite3.SQLITE_CONSTRAINT:
            return BackupDamaged.because(name, f"its tables were changed ({error})")
        case sqlite3.SQLITE_FULL | sqlite3.SQLITE_IOERR:
            remedy = "check the free space and the health of its disk and of the temporary directory (TMPDIR)"
        case _:
            remedy = "check the permissions of the file and of its directory"
    return BackupFileError(f"cannot {verb} {name}: {error}; {remedy}")


def check_format(path: Path, name: str) -> None:
    """Raise an error unless the header of the file is that of a complete backup in a known format.

    This takes no locks and creates no files, whatever kind of database the file is.
    """
    if not stat.S_ISREG(path.stat().st_mode):
        raise NotABackup(f"{name} is not a regular file; pass the path of a backup")

    try:
        # Reading the header through SQLite keeps the locks of other connections: closing a file would release them.
        with closing(connect(uri_of(path, "mode=ro&immutable=1"))) as connection:
            connection.execute("PRAGMA writable_schema = ON")  # This makes SQLite read the header of a truncated file.
            (application,) = connection.execute("PRAGMA application_id").fetchone()
            (version,) = connection.execute("PRAGMA user_version").fetchone()
    except sqlite3.Error:  # SQLite cannot read the file, so its first bytes must show what it is.
        application = 0
        version = 0

    if application == schema.INCOMPLETE_APPLICATION_ID:
        raise NotABackup(f"{name} is an incomplete backup, which is still being written or was interrupted")
    if application != schema.APPLICATION_ID:
        with path.open("rb") as file:
            raise not_a_backup(name, file.read(HEADER_BYTES))
    if version > schema.FORMAT:
        raise NewerFormat(
            f"{name} has backup format {version}, but this release reads only formats up to {schema.FORMAT}; "
            "use a newer release of ostraka"
        )
    if version < 1:
        raise BackupDamaged.because(name, f"its format version is {version}")


def not_a_backup(name: str, head: bytes) -> BackupFileError:
    """Return the error for a file that is not a backup, given its first `HEADER_BYTES` bytes."""
    matches_magic = MAGIC.startswith(head[: len(MAGIC)])  # The file may end inside the magic string.
    if head and matches_magic:
        is_truncated = len(head) < HEADER_BYTES
        if is_truncated or int.from_bytes(head[_APPLICATION_ID_IN_HEADER]) == schema.APPLICATION_ID:
            return BackupDamaged.because(name, "its header is truncated or corrupted")
        return NotABackup(f"{name} is a SQLite database, but not a backup; use a file from `ostraka backup create`")
    if head.startswith(ETCD_MAGIC):
        return NotABackup(f"{name} is {ETCD_SNAPSHOT}")
    if head.lstrip().startswith((b"{", b"[")):
        return NotABackup(f"{name} is not a backup; if it is the output of `ostraka dump`, use `ostraka load`")
    if not head:
        return NotABackup(f"{name} is empty; use a file from `ostraka backup create`")
    return NotABackup(
        f"{name} is not a backup; use a file from `ostraka backup create`, and unpack it if it is compressed"
    )
