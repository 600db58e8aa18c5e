"""Computes the smallest key range that contains everything a request refers to.

A lock counts by its name, and a lease by the key that selects its shard.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import reduce
from typing import Any, Final, NamedTuple

from ostraka.v1.exchange_pb2 import BatchRequest, Command
from ostraka.v1.kv_pb2 import Operation, TxnRequest
from ostraka.v1.lease_pb2 import LeasesRequest
from ostraka.v1.lock_pb2 import FencedRequest, LocksRequest
from ostraka.v1.transaction_pb2 import Attempt, Part
from ostraka_server.commands.bounds import key_bounds
from ostraka_server.commands.txn_validation import pieces


class Reach(NamedTuple):
    """The key range [start, end). An `end` of None means unbounded."""

    start: bytes
    end: bytes | None

    def with_(self, other: Reach) -> Reach:
        """Return the smallest range that contains both ranges."""
        end = None if self.end is None or other.end is None else max(self.end, other.end)
        return Reach(min(self.start, other.start), end)


def reach(kind: str, request: Any) -> Reach | None:
    """Return the key range of a request, or None if it refers to no key."""
    of = _REACHES.get(kind)
    return None if of is None else of(request)


def after_prefix(prefix: bytes) -> bytes | None:
    """Return the first key after all keys with this prefix, or None if there is no such key."""
    head = prefix.rstrip(b"\xff")
    return head[:-1] + bytes((head[-1] + 1,)) if head else None


def _of_key(request: Any) -> Reach | None:
    return Reach(request.key, request.key + b"\0") if request.key else None


def _of_name(request: Any) -> Reach | None:
    return Reach(request.name, request.name + b"\0") if request.name else None


def _of_range(request: Any) -> Reach:
    return Reach(*key_bounds(request.key, request.range_end))


def _of_many(request: Any) -> Reach | None:
    keys = request.keys[:]  # Copy once, because protobuf creates a new object on every access.
    return Reach(min(keys), max(keys) + b"\0") if keys else None


def _of_leases(request: LeasesRequest) -> Reach | None:
    return Reach(request.start, request.end or None) if request.start or request.end else _of_key(request)


def _of_locks(request: LocksRequest) -> Reach | None:
    if request.start or request.end:
        return Reach(request.start, request.end or None)
    return Reach(request.name, after_prefix(request.name)) if request.prefix or not request.name else _of_name(request)


def _of_txn(request: TxnRequest) -> Reach | None:
    return _together(Reach(*key_bounds(each.key, getattr(each, "range_end", b""))) for each in pieces(request))


def reach_of_part(part: Part) -> Reach | None:
    """Return the key range of a part of a cross-shard transaction."""
    named = [
        *(each for check in part.checks for each in (*check.compares, *check.partial)),
        *map(_piece, part.operations),
    ]
    return _together(Reach(*key_bounds(each.key, getattr(each, "range_end", b""))) for each in named)


def _piece(operation: Operation) -> Any:
    kind = operation.WhichOneof("request") or ""
    return operation.leased_put.put if kind == "leased_put" else getattr(operation, kind)


def _of_anchor(attempt: Attempt) -> Reach:
    return Reach(attempt.anchor, attempt.anchor + b"\0")


def _of_fenced(request: FencedRequest) -> Reach | None:
    return _together((*map(_of_name, request.fences), _of_what_is_in(request)))


def _of_batch(request: BatchRequest) -> Reach | None:
    return _together(map(_of_what_is_in, request.commands))


def _of_what_is_in(around: Command | FencedRequest) -> Reach | None:
    kind = around.WhichOneof("request")
    return reach(kind, getattr(around, kind)) if kind else None


def _together(reaches: Iterable[Reach | None]) -> Reach | None:
    known = [each for each in reaches if each is not None]
    return reduce(Reach.with_, known) if known else None


_REACHES: Final[Mapping[str, Callable[[Any], Reach | None]]] = {
    "get": _of_key,
    "put": _of_key,
    "delete": _of_range,
    "range": _of_range,
    "puts": _of_many,
    "gets": _of_many,
    "txn": _of_txn,
    "leased_put": lambda request: _of_key(request.put),
    "fenced": _of_fenced,
    "batch": _of_batch,
    **dict.fromkeys(("grant", "renew", "revoke"), _of_key),
    "leases": _of_leases,
    **dict.fromkeys(("acquire", "release", "proclaim", "wait", "token_floor"), _of_name),
    "locks": _of_locks,
    **dict.fromkeys(("stage", "commit", "resolve"), lambda request: Reach(request.start, request.end or None)),
    "outcome": lambda request: _of_anchor(request.attempt),
    "forget": lambda request: _of_anchor(request.attempts[0]) if request.attempts else None,
}
"""The range function of each kind of request, except the kinds that name a shard by number."""
