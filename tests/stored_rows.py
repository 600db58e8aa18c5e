"""Reads and changes the rows in a store's database, in either layout, without a `Store`."""

import sqlite3

from ostraka_server.disk.store import conversion, queries, versions
from ostraka_server.disk.store.flush import write_rows
from ostraka_server.disk.store.layout import Thresholds, read_ledger, write_ledger
from ostraka_server.disk.store.schema import read_state, write_state
from ostraka_server.disk.store.statements import transaction
from ostraka_server.values import Delta, Row

NAME = "store"


def stored_value(connection: sqlite3.Connection, key: bytes) -> bytes:
    """Return the current value of `key`, which must exist."""
    tables = queries.INLINE if read_ledger(connection, NAME) is None else queries.CONVERTING
    return bytes(connection.execute(queries.point(tables), {"key": key}).fetchone()[1])


def overwrite(connection: sqlite3.Connection, key: bytes, row: Row | None) -> None:
    """Store `row` under `key`, or remove the key if `row` is None.

    All checksums of the store remain valid, as if faulty memory had changed the row before a flush.
    """
    with transaction(connection):
        state, totals = read_state(connection, NAME)
        assert state is not None, "the store must have been flushed"
        if (ledger := read_ledger(connection, NAME)) is None:
            write_state(connection, state, totals._replace(kv=write_rows(connection, {key: row}, totals.kv, NAME)))
        else:
            conversion.move_keys(connection, ledger, [key], NAME)
            versions.write(connection, ledger, Delta({key: row}, (), {}, state), state.revision, Thresholds(), NAME)
            write_ledger(connection, ledger)
