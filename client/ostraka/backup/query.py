"""Runs a user's SQL statement on a backup, without letting it write to that file or to any other."""

import sqlite3
from collections.abc import Generator, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Final, NamedTuple

from ostraka.backup import verification
from ostraka.backup._database import primary_code_of
from ostraka.backup.reader import BackupReader

__all__ = ["InvalidQuery", "Page", "Value", "query"]

PAGE_ROWS = 10_000
PAGE_BYTES = 16 << 20

Value = bytes | int | float | None
"""A value of a result. Text is returned as bytes too, because SQL can produce text that is not valid UTF-8."""

_READING: Final = {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION, sqlite3.SQLITE_RECURSIVE}
_INSPECTING_PRAGMAS: Final = {
    "table_list",
    "table_info",
    "table_xinfo",
    "index_list",
    "index_info",
    "index_xinfo",
    "integrity_check",
    "quick_check",
}
_VALUE_PRAGMAS: Final = {"application_id", "user_version", "page_count", "page_size", "freelist_count"}
"""Pragmas that read a value if they have no argument."""
_FILE_ERRORS: Final = {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_FULL, sqlite3.SQLITE_INTERRUPT}


class InvalidQuery(ValueError):
    """The SQL statement is invalid, or it does more than read."""


class Page(NamedTuple):
    """The names of a result's columns, and some of its rows."""

    columns: list[str]
    rows: list[tuple[Value, ...]]


def query(
    backup: BackupReader, sql: str, parameters: Mapping[str, str] | None = None, *, verify: bool = True
) -> Generator[Page]:
    """Run one statement with named `parameters`, and yield its result in at least one page. Raises InvalidQuery.

    The whole file is verified first, unless this reader has done so or `verify` is false. That can raise BackupDamaged.
    No cut can be appended while the statement runs. It ends before the last page is yielded.
    """
    from sqlite_utils import Database  # Deferred because the import is slow.

    if verify and not backup.is_verified:
        verification.verify(backup)

    with backup.transaction() as connection, verification.interruptible(connection):
        database = Database(connection, recursive_triggers=False, execute_plugins=False)
        with _only_reading(connection), closing(database.execute(sql, dict(parameters or {}))) as cursor:
            if cursor.description is None:
                raise InvalidQuery("the statement has no result; pass a SELECT statement")
            page = Page([column[0] for column in cursor.description], [])
            size = 0
            for row in cursor:
                if len(page.rows) == PAGE_ROWS or size >= PAGE_BYTES:
                    yield page
                    page = Page(page.columns, [])
                    size = 0
                page.rows.append(row)
                size += sum(len(value) for value in row if isinstance(value, bytes))
    yield page


class _ReadAuthorizer:
    """An SQLite authorizer that allows only reading, and remembers whether it has denied an action."""

    def __init__(self) -> None:
        self.has_denied = False

    def authorize(self, action: int, subject: str | None, argument: str | None, *context: str | None) -> int:
        if _is_reading(action, (subject or "").lower(), argument):
            return sqlite3.SQLITE_OK
        self.has_denied = True
        return sqlite3.SQLITE_DENY


@contextmanager
def _only_reading(connection: sqlite3.Connection) -> Iterator[None]:
    """Reject every action except reading, and raise InvalidQuery for the errors that the statement causes.

    A read-only connection alone would still let ATTACH and VACUUM INTO create other files.
    """
    authorizer = _ReadAuthorizer()
    text_factory = connection.text_factory
    connection.text_factory = bytes
    connection.set_authorizer(authorizer.authorize)
    try:
        yield
    except UnicodeError as error:
        raise InvalidQuery("the statement is not valid UTF-8; write binary data as a literal such as x'ff'") from error
    except sqlite3.Error as error:
        if primary_code_of(error) in _FILE_ERRORS:
            raise
        # SQLite rejects VACUUM inside a transaction without calling the authorizer, so only the message identifies it.
        if authorizer.has_denied or "VACUUM" in str(error):
            raise InvalidQuery("a backup can only be read; pass a SELECT statement") from error
        raise InvalidQuery(f"invalid query: {error}") from error
    finally:
        connection.set_authorizer(None)
        connection.text_factory = text_factory


def _is_reading(action: int, subject: str, argument: str | None) -> bool:
    if action == sqlite3.SQLITE_PRAGMA:
        return subject in _INSPECTING_PRAGMAS or (subject in _VALUE_PRAGMAS and argument is None)
    # SQLite reports the first use of a table-valued function, such as json_each, as an update of its catalog.
    return action in _READING or (action, subject) == (sqlite3.SQLITE_UPDATE, "sqlite_master")
