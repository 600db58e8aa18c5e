"""Classifies writes by the data that they add, which decides whether a node with a full disk accepts them.

The classification is not part of the entry format. Only a leader uses it, before it proposes a write.
"""

from collections.abc import Iterable
from enum import IntEnum

from ostraka.v1.kv_pb2 import IncrementRequest, Operation, TxnRequest, UpdateRequest

MARKER_BYTES_MAX = 64
"""The largest value of an expiring key that counts as a marker, such as a worker's claim on a job, instead of data."""


class Growth(IntEnum):
    """The kinds of state that a write can add to a shard, in ascending order of size."""

    NONE = 0
    """The write removes something, keeps something alive, or is needed to administer the cluster."""

    COORDINATION = 1
    """The write adds a lock or a marker, or changes an expiry. Clients need these to drain a queue or to fail over."""

    DATA = 2
    """The write stores a value."""


def of_update(request: UpdateRequest) -> Growth:
    """Return the growth of an update. It adds no data if it keeps the value or writes a marker."""
    change = request.WhichOneof("change")
    is_marker = change == "value" and request.ttl_ms > 0 and len(request.value) <= MARKER_BYTES_MAX
    return Growth.COORDINATION if change is None or is_marker else Growth.DATA


def of_increment(request: IncrementRequest) -> Growth:
    """Return the growth of an increment with bounds."""
    return Growth.NONE if request.check_only else Growth.DATA


def of_transaction(request: TxnRequest) -> Growth:
    """Return the highest growth in any branch, because the branch is not known before the transaction is applied."""
    return of_operations((*request.then, *request.otherwise))


def of_operations(operations: Iterable[Operation]) -> Growth:
    """Return the highest growth of some operations of a transaction."""
    return max(map(_of_operation, operations), default=Growth.NONE)


def _of_operation(operation: Operation) -> Growth:
    match operation.WhichOneof("request"):
        case "get" | "range" | "delete":
            return Growth.NONE
        case "txn":
            return of_transaction(operation.txn)
        case "update":
            return of_update(operation.update)
        case "increment":
            return of_increment(operation.increment)
    return Growth.DATA
