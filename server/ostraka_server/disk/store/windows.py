"""Finds the first part of a key range whose current rows can be read or counted in one short step.

A window is limited in keys and in bytes. Finding it reads no value.
"""

from __future__ import annotations

import sqlite3
from functools import cache

from ostraka_server.disk.store.errors import DamagedStore
from ostraka_server.disk.store.queries import Tables
from ostraka_server.values import Bounds, Window, divide


def find(
    connection: sqlite3.Connection,
    tables: Tables,
    bounds: Bounds,
    keys_max: int,
    bytes_max: int,
    name: str,
    *,
    values: bool,
    descending: bool,
) -> Window:
    """Return a window in which each table has at most `keys_max` rows, and one row or at most `bytes_max` bytes.

    Raises DamagedStore, sqlite3.Error.
    """
    edge, keys, size = None, 0, 0
    for table in reversed(tables):  # The larger tables come first, and shorten the search in the recent tier.
        (start, end), limit = bounds, keys_max
        query = _query(table, has_end=end is not None, values=values, descending=descending)
        while True:
            rows, total, last = connection.execute(query, {"start": start, "end": end, "keys": limit}).fetchone()
            if total <= bytes_max or rows == 1:
                break
            limit = max(1, min(rows // 2, int(rows * bytes_max / total)))
        keys, size = keys + rows, size + int(total)
        if rows == limit and not descending:  # The edge is an existing key, because users see it in reports.
            (last,) = connection.execute(f"SELECT min(key) FROM {table} WHERE key > ?", (last,)).fetchone()
        if rows == limit and last is not None:
            if not isinstance(last, bytes) or (end is not None and last >= end if descending else last <= start):
                raise DamagedStore(name, f"rows are out of order near the key {last!r:.80}")
            bounds, rest = divide(bounds, last, descending=descending)
            edge = edge if rest is None else last
    return Window(edge, keys, size)


@cache
def _query(table: str, *, has_end: bool, values: bool, descending: bool) -> str:
    """Select the number of the first `:keys` rows, the bytes that reading them takes, and the last of their keys."""
    lower, upper = "key >= :start", "key < :end" if has_end else "TRUE"
    where, size = f"{lower} AND {upper}", "size" if values else "0"
    if table == "kv":
        # SQLite loads a whole row, with its value, to compare it with the bound at which a scan ends. Even a count
        # therefore pays for the values. This query omits that bound, and so may include rows beyond the range.
        where, size = upper if descending else lower, "length(value)"
    return f"""SELECT count(*), total(bytes), {"min" if descending else "max"}(key) FROM (
        SELECT key, length(key) + {size} AS bytes FROM {table} WHERE {where}
        ORDER BY key {"DESC" if descending else "ASC"} LIMIT :keys)"""
