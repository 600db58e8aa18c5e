"""The SQLite store that holds a shard's checkpoint, so that a restart need not replay the whole Paxos log."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Any, Self

from ostraka_server.disk.store import past, trimming
from ostraka_server.disk.store.checksums import (
    BATCH_ROWS,
    COLUMNS,
    KEY_COLUMNS,
    RECORD,
    all_checked,
    checked,
    checked_record,
)
from ostraka_server.disk.store.errors import UNDERLYING, ignoring_full_disk, named, translating_errors
from ostraka_server.disk.store.factory import ConnectionFactory, Connections
from ostraka_server.disk.store.flush import delete_outside, write_records, write_rows
from ostraka_server.disk.store.schema import (
    STATE,
    Owner,
    Totals,
    checked_state,
    confirm,
    installed_slot,
    is_unconfirmed,
    level_of,
    prepare,
    raise_level,
    read_state,
    write_state,
)
from ostraka_server.disk.store.snapshot import ReadableImage
from ostraka_server.disk.store.statements import reading, transaction
from ostraka_server.disk.store.verification import verify
from ostraka_server.overlay_merge import merge_overlay
from ostraka_server.values import (
    NO_LEASES,
    Delta,
    LeaseIds,
    MachineState,
    PastCursor,
    PastFields,
    Row,
    row_of,
    with_leases,
)

_SIZES = "page_count", "freelist_count", "page_size"


class Store:
    """A shard's checkpoint in SQLite. It serves the state machine's reads and stores its changes.

    `write`, `confirm`, `reclaim`, `delete_outside`, `trim`, `checkpoint` and `close_writer` may be called from any
    thread, one call at a time. All other methods belong to the thread that opened the store, and can run concurrently
    with those. Every method raises StoreError, or DamagedStore if the stored bytes are wrong.
    """

    def __init__(self, factory: ConnectionFactory, connections: Connections) -> None:
        """Create a store from its open SQLite connections. Callers use `open` instead."""
        self._factory = factory
        self._name = factory.name
        self._writer, self._reader = connections
        self.rows = self.past_rows = 0
        """The numbers of current rows and of old row versions in the store."""
        self.level = 0
        """The shard's feature level (format version) as of the last write to the store."""
        self.has_slack = False
        """Whether the files hold unused space that `trim` would return to the file system."""
        self.is_unconfirmed = False
        """Whether the store came from a snapshot, and its rows have not been compared with other replicas since."""

    @classmethod
    def open(cls, factory: ConnectionFactory, owner: Owner, *, verified: bool = False) -> Self:
        """Open the store of `owner`, or create it if it is missing. Verify all its content unless `verified` is set.

        Raises UnknownStore for an unsupported format, ForeignStore for another owner, and StoreError.
        """
        with translating_errors(factory.name):
            connections = factory.connect()
        store = cls(factory, connections)
        try:
            with translating_errors(factory.name):
                prepare(connections.writer, factory.name, owner)
                store._count_rows(read_state(connections.writer, factory.name)[1])
                store.level = level_of(connections.writer)
                store.is_unconfirmed = is_unconfirmed(connections.writer)
                store.has_slack = trimming.has_slack(connections.writer, factory)
            if not verified:
                verify(connections.reader, factory.name)
        except BaseException:
            store.close()
            raise
        return store

    def state(self) -> MachineState | None:
        """Return the shard's applied slot, revision, state hash and feature level, or None for an empty store."""
        with translating_errors(self._name), reading(self._reader):
            state = read_state(self._reader, self._name)[0]
            return None if state is None else state._replace(level=level_of(self._reader))

    def installed_slot(self) -> int:
        """Return the slot of the snapshot from which the store was created, or 0 if it started empty."""
        with translating_errors(self._name):
            return installed_slot(self._reader)

    def records(self) -> Mapping[bytes, bytes]:
        """Return all metadata records of the shard, such as its leases and sessions, by name."""
        with translating_errors(self._name):
            rows = self._reader.execute(f"SELECT {RECORD} FROM record ORDER BY name").fetchall()
        return dict(checked_record(row, self._name) for row in rows)

    def get(self, key: bytes) -> Row | None:
        """Return the current row of `key`, or None if the key does not exist."""
        row = self._one(f"SELECT {COLUMNS} FROM kv WHERE key = :key", {"key": key})
        return None if row is None else checked(row, self._name)

    def get_at(self, key: bytes, revision: int) -> Row | None:
        """Return the row of `key` as of `revision`, or None if the key did not exist then."""
        row = self.get(key)
        if row is not None and row[3] <= revision:
            return row
        with translating_errors(self._name):
            return past.find(self._reader, key, revision, self._name)

    @contextmanager
    def scan(
        self, start: bytes, end: bytes | None, *, values: bool, descending: bool = False, leases: LeaseIds = NO_LEASES
    ) -> Iterator[Iterator[Sequence[Row]]]:
        """Provide an iterator over batches of the rows in `[start, end)`, in key order and all from one checkpoint.

        An `end` of None means that the range is unbounded. If `values` is false, the rows have empty values. The
        rows get their lease ids from `leases`.
        """
        where, bounds = _between(start, end)
        with (
            translating_errors(self._name),
            self._current(where, bounds, leases, values=values, descending=descending) as batches,
        ):
            yield batches

    @contextmanager
    def scan_at(
        self,
        start: bytes,
        end: bytes | None,
        revision: int,
        *,
        values: bool,
        descending: bool = False,
        leases: LeaseIds = NO_LEASES,
    ) -> Iterator[Iterator[Sequence[Row]]]:
        """Provide an iterator over batches of the rows in `[start, end)` as they were at `revision`, in key order.

        The rows that are still current get their lease ids from `leases`.
        """
        where, bounds = _between(start, end)
        bounds["revision"] = revision
        at = f"{where} AND mod_revision <= :revision"
        with (
            translating_errors(self._name),
            reading(self._reader),
            self._current(at, bounds, leases, values=values, descending=descending) as current,
            past.scan(self._reader, start, end, revision, self._name, descending=descending) as ended,
        ):
            ended_too = ((row[0], row if values else row_of((row[0], b"", *row[2:]))) for row in ended)
            yield merge_overlay(ended_too, current, descending=descending)

    @contextmanager
    def scan_written(
        self, start: bytes, end: bytes | None, after: int, through: int
    ) -> Iterator[Iterator[Sequence[Row]]]:
        """Provide an iterator over batches of the rows in `[start, end)` that were written in `(after, through]`."""
        where, bounds = _between(start, end)
        written = f"{where} AND mod_revision > :after AND mod_revision <= :through"
        bounds |= {"after": after, "through": through}
        with translating_errors(self._name), self._current(written, bounds, values=True, descending=False) as batches:
            yield batches

    def past_changed(
        self, start: bytes, end: bytes | None, after: int, through: int, cursor: PastCursor | None
    ) -> tuple[Sequence[PastFields], PastCursor | None]:
        """Return some old versions in `[start, end)` that were written or ended in `(after, through]`, and a cursor."""
        with translating_errors(self._name):
            return past.changed(self._reader, start, end, after, through, cursor, self._name)

    def count(self, start: bytes, end: bytes | None) -> tuple[int, int]:
        """Return the number of keys in `[start, end)`, and the last log slot that the store includes (or 0)."""
        where, bounds = _between(start, end)
        return self._count(f"SELECT count(*) FROM kv WHERE {where}", bounds)

    def milestone(self, start: bytes, end: bytes | None, keys: int) -> bytes | None:
        """Return the key that follows the first `keys` keys of `[start, end)`, or None. `keys` must be at least 1."""
        where, bounds = _between(start, end)
        query = f"SELECT key FROM kv WHERE {where} ORDER BY key LIMIT 1 OFFSET :keys"
        row = self._one(query, {**bounds, "keys": keys})
        # The key is not verified and may be corrupted. A caller that continues from it must still make progress.
        return row[0] if row is not None and start < row[0] else None

    def count_at(self, start: bytes, end: bytes | None, revision: int) -> tuple[int, int]:
        """Return the number of keys in `[start, end)` at `revision`, and the last log slot that the store includes."""
        where, bounds = _between(start, end)
        query = f"SELECT count(*) FROM kv WHERE {where} AND mod_revision <= :revision"
        with translating_errors(self._name), reading(self._reader):
            current, slot = self._count(query, {**bounds, "revision": revision})
            return current + past.count(self._reader, start, end, revision, self._name), slot

    def write(self, delta: Delta) -> None:
        """Write a batch of the shard's changes in one transaction, unless the store already includes them.

        The write is not synced, because the log can replay it after a power loss.
        """
        after = delta.state
        with translating_errors(self._name), transaction(self._writer) as connection:
            state, before = read_state(connection, self._name)
            if state is not None and state.applied_slot >= after.applied_slot:
                return
            totals = Totals(
                write_rows(connection, delta.changes, before.kv, self._name),
                past.append(connection, delta.past, before.past, self._name),
                write_records(connection, delta.records, before.record, self._name),
            )
            write_state(connection, after, totals)
            if after.level != self.level:
                raise_level(connection, after.level)
        self._committed()
        self._count_rows(totals)
        self.level = after.level

    def confirm(self) -> None:
        """Reset `is_unconfirmed`. The write is not synced, because the comparison can be repeated."""
        with translating_errors(self._name), transaction(self._writer) as connection:
            confirm(connection)
        self._committed()
        self.is_unconfirmed = False

    def reclaim(self, compact_revision: int, blocks_max: int) -> bool:
        """Delete up to `blocks_max` blocks of old row versions that ended by `compact_revision`.

        Return whether more remain. The compaction that made them garbage must already have been written to the store.
        """
        with translating_errors(self._name):
            more = past.reclaim(self._writer, compact_revision, blocks_max, self._name)
            if not more and self._factory.is_short_of_space:
                past.reclaim_blocks(self._writer, compact_revision, self._name)
            self._count_rows(read_state(self._writer, self._name)[1])
        self._committed()
        return more

    def delete_outside(self, start: bytes, end: bytes, rows_max: int) -> bool:
        """Remove up to `rows_max` rows whose keys are outside [start, end), and return whether more may remain."""
        with translating_errors(self._name):
            more = delete_outside(self._writer, start, end, rows_max, self._name)
            self._count_rows(read_state(self._writer, self._name)[1])
        self._committed()
        return more

    def trim(self, pages_max: int) -> bool:
        """Take one step of returning unused space to the file system, moving at most `pages_max` pages.

        Return whether another step should follow. On a full disk the step has no effect and False is returned, while
        `has_slack` stays set."""
        with translating_errors(self._name), ignoring_full_disk():
            trimming.trim(self._writer, self._factory, pages_max)
            self.has_slack = trimming.has_slack(self._writer, self._factory)
            return self.has_slack
        return False

    def pin(self) -> ReadableImage | None:
        """Return the store's content for a snapshot, without copying it, or None if that is not possible now.

        Until the image is removed, writes accumulate in the WAL file and `checkpoint` returns None. Raises OSError.
        """
        with translating_errors(self._name), ignoring_full_disk():
            return self._factory.pin() if self._factory.shrink(self._writer) else None
        return None

    def _count_rows(self, totals: Totals) -> None:
        self.rows, self.past_rows = totals.kv.rows, totals.past.rows

    def _committed(self) -> None:
        with translating_errors(self._name):
            self._factory.committed(self._writer)
            self.has_slack = trimming.has_slack(self._writer, self._factory)

    @property
    def used_bytes(self) -> int:
        """The size of the last checkpoint in bytes, excluding the free pages of its file."""
        with translating_errors(self._name):
            sizes = [self._reader.execute(f"PRAGMA {name}").fetchone()[0] for name in _SIZES]
        return int((sizes[0] - sizes[1]) * sizes[2])

    def checkpoint(self) -> int | None:
        """Sync the store to disk, and return the last log slot that it includes.

        Return None if an open read transaction prevented the sync.
        """
        with translating_errors(self._name):
            state, _ = read_state(self._writer, self._name)
            durable = self._factory.save(self._writer)
        return (0 if state is None else state.applied_slot) if durable else None

    def close(self) -> None:
        """Close the store and copy the rest of the WAL into the database file. No write may be in progress."""
        self.close_reader()  # The last connection to close copies the WAL, which a read-only connection cannot do.
        self.close_writer()

    def close_reader(self) -> None:
        """Close the store's read connection. This does not block, and must precede `close_writer`."""
        if self._reader is not self._writer:
            self._reader.close()

    def close_writer(self) -> None:
        """Close the store's write connection, after `close_reader`. This may block on disk I/O."""
        self._writer.close()

    @contextmanager
    def _current(
        self, where: str, bounds: dict[str, Any], leases: LeaseIds = NO_LEASES, *, values: bool, descending: bool
    ) -> Iterator[Iterator[Sequence[Row]]]:
        columns, order = COLUMNS if values else KEY_COLUMNS, "DESC" if descending else "ASC"
        query = f"SELECT {columns} FROM kv WHERE {where} ORDER BY key {order}"
        # A cursor that stayed open would pin this connection and the WAL to the current checkpoint.
        with closing(self._reader.execute(query, bounds)) as cursor:
            batches = (all_checked(rows, self._name, with_value=values) for rows in _batches(cursor))
            yield (with_leases(rows, leases) for rows in batches) if leases else batches

    def _count(self, query: str, bounds: dict[str, Any]) -> tuple[int, int]:
        row = self._one(f"SELECT ({query}), {STATE} FROM state", bounds)
        if row is None:
            return 0, 0
        state, _ = checked_state(row[1:], self._name)
        return row[0], state.applied_slot

    def _one(self, query: str, parameters: Mapping[str, Any]) -> tuple[Any, ...] | None:
        try:  # `translating_errors` is avoided here, because it would double the cost of a point read.
            row: tuple[Any, ...] | None = self._reader.execute(query, parameters).fetchone()
        except UNDERLYING as error:
            raise named(self._name, error) from error
        return row


def _batches(cursor: sqlite3.Cursor) -> Iterator[list[Any]]:
    """Yield a cursor's rows in batches that double in size up to BATCH_ROWS, so short reads fetch little."""
    size = 1
    while rows := cursor.fetchmany(size):
        yield rows
        size = min(2 * size, BATCH_ROWS)


def _between(start: bytes, end: bytes | None) -> tuple[str, dict[str, Any]]:
    where = "key >= :start" if end is None else "key >= :start AND key < :end"
    return where, {"start": start, "end": end}
