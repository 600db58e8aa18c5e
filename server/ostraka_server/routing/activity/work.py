"""Estimates the work that an operation causes beyond its request and its bytes. The unit is the scan of one row.

A small request with a small response can scan millions of keys, so a replica adds the budget that a scan has spent to
`Call.scanned_rows`. A long scan for another node or for a cross-shard read returns that figure in its reply.
A request's duration would be the wrong measure, because the victims of an overload wait as long as its cause.
"""

from typing import Final

from ostraka.v1.exchange_pb2 import Reply
from ostraka.v1.kv_pb2 import OperationResponse
from ostraka_server.rules.machine.mvcc.budget import ROW_COST, WINDOW_KEY_COST

ROWS_PER_REQUEST: Final = 16
"""The number of scanned rows that add as much to the load as one request."""

OPERATION_ROWS: Final = 4
"""The work of deleting one key, or of executing one operation of a transaction."""


def rows_shown_by(result: Reply | OperationResponse) -> int:
    """Return the work that is evident from a result. A scan may have examined many more rows than it returns."""
    if result.HasField("range"):
        return len(result.range.kvs) + result.range.count * WINDOW_KEY_COST // ROW_COST
    if result.HasField("txn"):
        return sum([OPERATION_ROWS + rows_shown_by(operation) for operation in result.txn.responses])
    if isinstance(result, OperationResponse):
        return OPERATION_ROWS * result.delete.deleted
    deleted = result.delete.deleted + result.revoke.deleted + result.release.deleted
    return OPERATION_ROWS * deleted + len(result.changes.events)
