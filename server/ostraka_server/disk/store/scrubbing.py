"""Verifies the CRCs of the key index and the table `version` in steps, between which the store may be written."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence

from ostraka_server.disk.store.checksums import check_all, check_order
from ostraka_server.disk.store.errors import DamagedStore
from ostraka_server.disk.store.layout import CHECKED_NUMBERS, VALUE, VERSION_WEIGHT, WITH_TAIL, Ledger
from ostraka_server.disk.store.statements import first_within, select_columns
from ostraka_server.disk.store.versions import checked_lease


class Scrub:
    """One pass over a store. It covers the rows that the store had at its start, and still has."""

    def __init__(self, ledger: Ledger, name: str) -> None:
        self._name = name
        self._tiers = ["recent", "settled"]  # Merges move rows in this direction, so none is missed.
        self._key = b""
        self._id, self._end_id = 0, ledger.next_id
        self._rows, self._sum = ledger.versions, ledger.version_sum
        """The totals of the rows of the table `version` that are still to be verified."""

    def step(self, connection: sqlite3.Connection, rows_max: int, bytes_max: int) -> bool:
        """Verify up to `rows_max` rows, and return whether more remain. Raises DamagedStore, sqlite3.Error."""
        if self._tiers:
            self._step_in_index(connection, rows_max)
            return True
        return self._step_in_versions(connection, rows_max, bytes_max)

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
        for lease, crc in zip(leases, columns[-1], strict=True) if any(leases) else ():
            if lease:
                checked_lease(lease, crc, self._name)
        self._id, self._rows, self._sum = ids[-1] + 1, self._rows - len(ids), self._sum - sum(weights)
        return True
