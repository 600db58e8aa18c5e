"""Restricts a request to the key range of one shard."""

from __future__ import annotations

from typing import Any, TypeVar

from ostraka.v1.kv_pb2 import Operation
from ostraka_server.commands.bounds import FROM_KEY_ON, key_bounds

M = TypeVar("M", bound=Any)


def clipped(request: M, start: bytes, end: bytes) -> M | None:
    """Return the request restricted to [start, end), or None if it has no keys there.

    An `end` of b"" means unbounded.
    """
    asked, asked_end = key_bounds(request.key, getattr(request, "range_end", b""))
    first = max(asked, start)
    if end and first >= end:
        return None
    if asked_end is not None and first >= asked_end and (first, asked_end) != (asked, asked_end):
        return None
    if start <= asked and (not end or (asked_end is not None and asked_end <= end)):
        return request
    part: M = type(request)()
    part.CopyFrom(request)
    part.key = first
    if end and (asked_end is None or end < asked_end):
        part.range_end = end
    else:
        part.range_end = FROM_KEY_ON if asked_end is None else asked_end
    return part


def clipped_operation(operation: Operation, start: bytes, end: bytes) -> Operation | None:
    """Restrict a transaction's operation to the keys [start, end), or return None if it has no keys there.

    The operation must not be a nested transaction.
    """
    kind = operation.WhichOneof("request") or ""
    request = getattr(operation, kind)
    if kind == "leased_put":
        return operation if clipped(request.put, start, end) is not None else None
    part = clipped(request, start, end)
    return operation if part is request else None if part is None else Operation(**{kind: part})
