"""A transaction's private view of the rows: its own writes on top of the unchanged rows of the shard."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain

from sortedcontainers import SortedDict

from ostraka.v1.kv_pb2 import PutRequest
from ostraka_server.machine.lease.leases import Lease
from ostraka_server.machine.mvcc.layers import Layers
from ostraka_server.machine.mvcc.rows import UNKNOWN, Rows, Unknown, row_put
from ostraka_server.machine.state_digest import StateDigest
from ostraka_server.overlay_merge import merge_overlay
from ostraka_server.values import Row, Window

Write = tuple[Row, Row | None] | list[Row]
"""One buffered write of a transaction: a put's new and previous row, or the list of rows that one delete removes."""


class Workspace(Rows):
    """Buffers one transaction's writes until it commits, and lets its reads see them. No key may be written twice."""

    def __init__(self, rows: Rows, revision: int) -> None:
        self._below = rows
        self._begun = revision
        self.revision = revision
        """The revision that the shard would have if the transaction ended now."""
        self._changes: dict[bytes, Row | None] = {}
        """The changed rows. The first range read replaces this with a SortedDict, which is expensive to create."""
        self._new: set[bytes] = set()
        self.writes: list[Write] = []
        """The transaction's buffered puts and deletes, in execution order."""
        self.leased: list[tuple[PutRequest, Lease]] = []
        """The transaction's puts that name a lease, each with the lease to which its key is attached on commit."""
        self.staged_leases: Mapping[bytes, Lease] | None = None
        """The leases by key that a duplicate of this part of a cross-shard transaction has chosen already, if any."""

    @property
    def changed(self) -> Iterable[bytes]:
        """The keys that the transaction has put or deleted so far, in ascending order."""
        return sorted(self._changes)

    def get(self, key: bytes) -> Row | None:
        row: Row | Unknown | None = self._changes.get(key, UNKNOWN)
        return self._below.get(key) if row is UNKNOWN else row

    @contextmanager
    def scan(
        self, start: bytes, end: bytes | None, *, values: bool, descending: bool = False
    ) -> Iterator[Iterator[Row]]:
        changes = ((key, self._changes[key]) for key in self._changed(start, end, descending=descending))
        with self._below.scan(start, end, values=values, descending=descending) as found:
            seen = chain.from_iterable(merge_overlay(changes, zip(found), descending=descending))
            yield seen if values else (row._replace(value=b"") for row in seen)

    def count(self, start: bytes, end: bytes | None) -> int:
        added = sum((self._changes[key] is not None) - (key not in self._new) for key in self._changed(start, end))
        return self._below.count(start, end) + added

    def window(
        self, start: bytes, end: bytes | None, keys_max: int, bytes_max: int, *, values: bool, descending: bool
    ) -> Window | None:
        return self._below.window(start, end, keys_max, bytes_max, values=values, descending=descending)

    def put(self, key: bytes, value: bytes, lease: int = 0) -> Row | None:
        """Put a key, and return its previous row."""
        prev = self.get(key)
        if prev is None:
            self._new.add(key)
        self.revision = self._begun + 1
        self._changes[key] = row = row_put(key, value, prev, self.revision, lease)
        self.writes.append((row, prev))
        return prev

    def delete(self, rows: Sequence[Row]) -> None:
        """Delete one or more existing rows."""
        self._changes.update((row.key, None) for row in rows)
        self.revision = self._begun + 1
        self.writes.append(list(rows))

    def commit(self, layers: Layers, digest: StateDigest) -> None:
        """Apply the transaction's buffered writes to the shard's rows (`layers`), and add them to the state hash."""
        for write in self.writes:
            if isinstance(write, tuple):
                layers.put(*write)
                digest.put(write[0])
            else:
                for row in write:
                    layers.delete(row, self.revision)
                digest.delete(self.revision, write)

    def _changed(self, start: bytes, end: bytes | None, *, descending: bool = False) -> Iterator[bytes]:
        self._changes = changes = self._changes if isinstance(self._changes, SortedDict) else SortedDict(self._changes)
        keys: Iterator[bytes] = changes.irange(start, end, inclusive=(True, False), reverse=descending)
        return keys
