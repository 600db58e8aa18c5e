"""Changes a stored row the way faulty memory could before a flush: all checksums of the store remain valid."""

from __future__ import annotations

import sqlite3

from ostraka_server.disk.store.flush import write_rows
from ostraka_server.disk.store.schema import read_state, write_state
from ostraka_server.disk.store.statements import transaction
from ostraka_server.values import Row


def overwrite(connection: sqlite3.Connection, key: bytes, row: Row | None) -> None:
    """Store `row` under `key`, or remove the key if `row` is None."""
    with transaction(connection):
        state, totals = read_state(connection, "store")
        assert state is not None, "the store must have been flushed"
        write_state(connection, state, totals._replace(kv=write_rows(connection, {key: row}, totals.kv, "store")))
