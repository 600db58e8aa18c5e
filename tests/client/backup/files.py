"""Writes small backups without a cluster, and damages them."""

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from ostraka._protocol.row_hash import RowFields
from ostraka._protocol.values import Event
from ostraka.backup._writer import BackupWriter, CutWriter
from ostraka.backup.model import Cut, Lease, Shard
from ostraka.backup.reader import BackupReader
from ostraka.backup.verification import verify

FIRST_MS = 1_772_368_200_250  # 2026-03-01T12:30:00.250Z
MINUTE_MS = 60_000
HIGHEST_ID = 2**64 - 1
SHARDS = (Shard(b"\0", 9, 0, 1000), Shard(b"m", 4, 0, 1000))
META = {"cluster_id": "00000000000000ab", "cluster_name": "shop"}


def row(key: bytes, value: bytes = b"v", lease: int = 0) -> RowFields:
    return key, value, 2, 3, 2, lease


def put(key: bytes, value: bytes = b"v", lease: int = 0) -> Event:
    """Return the change whose result is `row(key, value, lease)`."""
    return Event("put", key, value, 3, 2, 2, lease)


def delete(key: bytes) -> Event:
    return Event("delete", key, b"", 3)


def create(path: Path, rows: Iterable[RowFields] = (), leases: Iterable[Lease] = (), **description) -> Cut:
    with BackupWriter(path) as writer:
        writer.add_rows(rows)
        writer.add_leases(leases)
        return writer.commit(**{"time_ms": FIRST_MS, "shards": SHARDS, "meta": META} | description)


def append(path: Path, events: Iterable[Event] = (), leases: Iterable[Lease] = (), **description) -> Cut:
    """Add a cut, one minute after the previous one."""
    with CutWriter(path) as writer:
        writer.add_events(events)
        writer.add_leases(leases)
        return writer.commit(**{"time_ms": writer.previous.time_ms + MINUTE_MS, "shards": SHARDS} | description)


def shop(path: Path) -> Path:
    """Write a backup with three cuts that has rows in every table except `missing_ranges`."""
    rows = [row(b"orders/1", b"new"), row(b"orders/2", b"007"), row(b"owner", lease=HIGHEST_ID), row(b"\xff", b"\0")]
    create(path, rows, [Lease(HIGHEST_ID, 3_600_000, 600_000)], settings={b"settings/a": b"1"})
    append(path, [put(b"orders/1", b"paid")], [Lease(HIGHEST_ID, 3_600_000, 540_000)], settings={b"settings/a": b"2"})
    append(path, [delete(b"orders/2")], [Lease(HIGHEST_ID, 3_600_000, 900_000)], settings={b"settings/a": b"2"})
    return path


def sql(path: Path, statement: str) -> list[tuple]:
    """Run a statement as another program would."""
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        return connection.execute(statement).fetchall()


def verified_cuts(path: Path) -> list[list[RowFields]]:
    """Verify a backup, and return the rows of each cut."""
    with BackupReader(path) as backup:
        verify(backup)
        return [list(backup.rows(cut)) for cut in backup.cuts()]


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}
