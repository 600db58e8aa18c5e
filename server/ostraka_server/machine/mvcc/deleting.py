"""Finds the rows that a DeleteRequest removes, and enforces the size limits of a delete.

The limits are part of the entry format and not configurable, because all replicas must reject the same deletes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ostraka.v1 import common_pb2
from ostraka.v1.kv_pb2 import DeleteRequest
from ostraka_server.commands.bounds import key_bounds
from ostraka_server.commands.results import Rejected
from ostraka_server.machine.mvcc.overlay import PAST_OVERHEAD_BYTES, ROW_OVERHEAD_BYTES
from ostraka_server.machine.mvcc.range_scan import response_bytes
from ostraka_server.machine.mvcc.rows import Rows
from ostraka_server.values import Row

DELETE_BYTES_MAX = 16 << 20
"""The maximum estimated memory of the rows removed by one delete, or by all deletes of a transaction.

This is about 20,000 keys of 128 bytes, and at most 24,000 keys. They are read and deleted in one iteration of the event
loop, which takes 0.1 to 0.15 s and so stays well below the election timeout.
"""

DELETE_PREV_BYTES_MAX = 3 << 20
"""The maximum size of the rows returned by a delete with prev_kv. A larger response would not fit in a message."""


class ToDelete(NamedTuple):
    """The rows that a delete request removes, with their values, and the estimated memory needed to delete them."""

    rows: Sequence[Row]
    size: int


def rows_to_delete(rows: Rows, request: DeleteRequest, bytes_max: int = DELETE_BYTES_MAX) -> ToDelete | Rejected:
    """Return the rows that the request deletes, or an error if they need more than `bytes_max` bytes."""
    if not request.range_end:
        row = rows.get(request.key)
        if row is None:
            return ToDelete((), 0)
        size = deleted_bytes(row.key, row.value)
        return ToDelete((row,), size) if size <= bytes_max else _TOO_MANY
    several, size, response_size = [], 0, 0
    with rows.scan(*key_bounds(request.key, request.range_end), values=True) as each:
        for row in each:
            size += deleted_bytes(row.key, row.value)
            response_size += response_bytes(row) if request.prev_kv else 0
            if response_size > DELETE_PREV_BYTES_MAX:
                return _TOO_LONG
            if size > bytes_max:
                return _TOO_MANY
            several.append(row)
    return ToDelete(tuple(several), size)


def deleted_bytes(key: bytes, value: bytes) -> int:
    """Estimate the memory that a deleted row takes until its deletion is written to the checkpoint on disk."""
    return ROW_OVERHEAD_BYTES + PAST_OVERHEAD_BYTES + len(key) + len(value)


_TOO_LONG = Rejected(
    common_pb2.TOO_LARGE,
    f"the deleted keys and values to return exceed {DELETE_PREV_BYTES_MAX} bytes: delete a smaller range, or do "
    "not set prev_kv",
)
_TOO_MANY = Rejected(
    common_pb2.TOO_LARGE,
    f"the keys to delete in one request need more than {DELETE_BYTES_MAX} bytes of memory with their values (about "
    "20,000 small keys): read a page of keys, delete the range that it covers, and repeat until no keys are left",
)
