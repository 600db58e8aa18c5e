"""Verifies the CRCs of the key index and the table `version` in steps, between which the store may be written."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext

from ostraka_server.disk.store import key_index, queries
from ostraka_server.disk.store.checksums import check_all, check_order
from ostraka_server.disk.store.errors import DamagedStore
from ostraka_server.disk.store.layout import CHECKED_NUMBERS, VALUE, VERSION_WEIGHT, WITH_TAIL, Ledger, read_ledger
from ostraka_server.disk.store.statements import first_within, select_columns
from ostraka_server.disk.store.versions import checked_lease

SUMMED_PER_ROW = 4
"""A step adds up this many rows of the index in place of verifying one."""

# The order is descending, because SQLite would find the next higher id without visiting the interior pages.
_COUNT_REACHABLE = """SELECT count(*) FROM (SELECT id FROM version WHERE id BETWEEN ? AND ? ORDER BY id DESC LIMIT -1)
CROSS JOIN version USING (id)"""


class Scrub:
    """One pass over a store. It covers the rows that the store had at its start, and still has."""

    def __init__(self, ledger: Ledger, name: str, *, verifies_index: bool = True, sums_index: bool = False) -> None:
        """Set up the pass. It can verify each row of the key index, and compare their total with the ledger."""
        self._name = name
        self.sums_index = sums_index
        self._index_total = _IndexTotal(name) if sums_index else None
        self._done = 0
        self._work = ledger.versions + verifies_index * ledger.keys + sums_index * ledger.keys // SUMMED_PER_ROW
        # Merges move rows in this direction, so none is missed.
        self._tiers = ["recent", "settled"] if verifies_index else []
        self._key = b""
        self._id, self._end_id = 0, ledger.next_id
        self._rows, self._sum = ledger.versions, ledger.version_sum
        """The totals of the rows of the table `version` that are still to be verified."""

    @property
    def progress(self) -> float:
        """The approximate share of the work that is done."""
        return min(1.0, self._done / max(1, self._work))

    def step(self, connection: sqlite3.Connection, rows_max: int, bytes_max: int) -> bool:
        """Verify up to `rows_max` rows, and return whether more remain. Raises DamagedStore, sqlite3.Error."""
        if self._index_total is not None:
            if not self._index_total.step(connection, SUMMED_PER_ROW * rows_max):
                self._index_total = None
            self._done += rows_max
            return True
        if self._tiers:
            self._step_in_index(connection, rows_max)
            return True
        return self._step_in_versions(connection, rows_max, bytes_max)

    @contextmanager
    def following(self, connection: sqlite3.Connection, ledger: Ledger, keys: Iterable[bytes]) -> Iterator[None]:
        """Take into account that the `with` block writes or deletes `keys` in the index, and updates `ledger`."""
        with self._index_total.following(connection, ledger, keys) if self._index_total else nullcontext():
            yield

    def forget(self, ids: Sequence[int], weights: Sequence[int]) -> None:
        """Record that these rows of the table `version` have been removed."""
        pending = [weight for each, weight in zip(ids, weights, strict=True) if self._id <= each < self._end_id]
        self._rows, self._sum = self._rows - len(pending), self._sum - sum(pending)

    def _step_in_index(self, connection: sqlite3.Connection, rows_max: int) -> None:
        rows = f"(SELECT * FROM {self._tiers[0]} WHERE key >= ? ORDER BY key LIMIT ?)"
        keys, *numbers = select_columns(connection, ("key",), CHECKED_NUMBERS, rows, (self._key, rows_max), self._name)
        if not keys:
            self._tiers, self._key = self._tiers[1:], b""
            return
        check_all([keys, keys, *numbers], self._name, with_value=False)
        check_order((self._key[:-1], *keys) if self._key else keys, self._name)
        self._key = keys[-1] + b"\0"
        self._done += len(keys)

    def _step_in_versions(self, connection: sqlite3.Connection, rows_max: int, bytes_max: int) -> bool:
        bounds = self._id, self._end_id
        window = "(SELECT length(value) AS size FROM version WHERE id >= ? AND id < ? ORDER BY id LIMIT ?)"
        (sizes,) = select_columns(connection, (), ("size",), window, (*bounds, rows_max), self._name)
        if not sizes:
            if self._rows or self._sum:
                raise DamagedStore(self._name, "the table version has missing, extra or outdated rows")
            return False
        rows = f"""(SELECT version.*, {VALUE} AS whole FROM version {WITH_TAIL}
        WHERE id >= ? AND id < ? ORDER BY id LIMIT ?)"""
        leases, *columns, ids, weights = select_columns(
            connection,
            ("lease", "key", "whole"),
            (*CHECKED_NUMBERS, "id", VERSION_WEIGHT),
            rows,
            (*bounds, first_within(sizes, bytes_max)),
            self._name,
        )
        check_all(columns, self._name)
        check_order((self._id - 1, *ids), self._name)
        if connection.execute(_COUNT_REACHABLE, (ids[0], ids[-1])).fetchone() != (len(ids),):
            raise DamagedStore(self._name, "a lookup cannot find some rows of the table version")
        for lease, crc in zip(leases, columns[-1], strict=True) if any(leases) else ():
            if lease:
                checked_lease(lease, crc, self._name)
        self._id, self._rows, self._sum = ids[-1] + 1, self._rows - len(ids), self._sum - sum(weights)
        self._done += len(ids)
        return True


class _IndexTotal:
    """Compares the weights of the key index with the ledger, in steps. No CRC covers the id of a key's value."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._key = b""
        self._sum = 0
        """The weights of the keys before `_key`."""
        self._expected: int | None = None
        """The ledger's sum in the state of the index that `_sum` describes."""

    def step(self, connection: sqlite3.Connection, rows_max: int) -> bool:
        """Add up to `rows_max` rows, and return whether more remain. Raises DamagedStore, sqlite3.Error."""
        ledger = read_ledger(connection, self._name)
        if ledger is None:
            raise DamagedStore(self._name, "the ledger is missing")
        if ledger.index_sum != self._expected:  # A split has removed keys, or a flush was rolled back.
            self._key = b""
            self._sum = 0
            self._expected = ledger.index_sum

        query = queries.milestone(queries.INDEXED, "key >= :start")
        (end,) = connection.execute(query, {"start": self._key, "keys": rows_max}).fetchone() or (None,)
        if end is not None:
            check_order((self._key, end), self._name)
        self._sum += key_index.summarize(connection, self._key, end, self._name).index_sum

        if end is not None:
            self._key = end
        elif self._sum != self._expected:
            raise DamagedStore(self._name, "the key index has missing, extra, outdated or changed rows")
        return end is not None

    @contextmanager
    def following(self, connection: sqlite3.Connection, ledger: Ledger, keys: Iterable[bytes]) -> Iterator[None]:
        """See `Scrub.following`."""

        def weights() -> int:
            return sum(entry.weight for entry in key_index.find(connection, ledger, passed, self._name).values())

        passed = sorted(key for key in keys if key < self._key)
        was_current = ledger.index_sum == self._expected
        before = weights()
        yield
        self._sum += weights() - before
        self._expected = ledger.index_sum if was_current else None
