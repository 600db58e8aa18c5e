"""What a TxnRequest is made of, and how it must be put together. Part of the entry format, like every rule of shape.

No key changes twice in a transaction: etcd's rule, and the reason why one revision is enough for all that it does.
Whatever one list does, its nested transactions included, puts a key once at most, and does not delete it then. Two
deletes may overlap: the second finds nothing. The rule looks at what is asked, not at which keys exist, so that a
request is refused everywhere or nowhere.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from operator import eq, gt, lt, ne
from typing import Any, NamedTuple

from ostraka.v1.kv_pb2 import Compare, DeleteRequest, GetRequest, Operation, PutRequest, RangeRequest, TxnRequest
from ostraka_server.machine.rows import span

TXN_DEPTH_MAX = 8
"""Transactions within one another, the outermost included."""

OPERATORS: dict[Compare.Operator.ValueType, Callable[[Any, Any], bool]] = {
    Compare.EQUAL: eq,
    Compare.NOT_EQUAL: ne,
    Compare.GREATER: gt,
    Compare.LESS: lt,
}
"""Of compares. Each takes what is there first, then the target."""

Piece = Compare | GetRequest | RangeRequest | PutRequest | DeleteRequest
"""What a transaction names keys in."""

_OF_THEIR_OWN = ("strength", "max_staleness_ms", "min_revision", "at_unix_ms")
"""Fields of reads that say how and when a request is answered, which the transaction is as a whole."""


def pieces(request: TxnRequest) -> Iterator[Piece]:
    """Every compare and operation in it, however deep, but the nested transactions themselves."""
    yield from request.compares
    for operation in _operations(request):
        kind = operation.WhichOneof("request")
        if kind == "txn":
            yield from pieces(operation.txn)
        elif kind == "leased_put":
            yield operation.leased_put.put
        elif kind is not None:
            yield getattr(operation, kind)


def needs_leases(request: TxnRequest) -> bool:
    """Whether something in it came with leases and locks."""
    if any(compare.HasField("held") for compare in request.compares):
        return True
    return any(each.HasField("leased_put") for each in _operations(request)) or any(map(needs_leases, _nested(request)))


def is_read_only(request: TxnRequest) -> bool:
    """Whether it writes nothing, whatever its compares say."""
    return not any(isinstance(piece, PutRequest | DeleteRequest) for piece in pieces(request))


def deletes_ranges(request: TxnRequest) -> bool:
    """Whether it may delete any number of keys."""
    return any(isinstance(piece, DeleteRequest) and piece.range_end for piece in pieces(request))


def written_keys(request: TxnRequest) -> Iterator[bytes]:
    """The keys that it may put or delete by name, in either list."""
    for piece in pieces(request):
        if isinstance(piece, PutRequest) or (isinstance(piece, DeleteRequest) and not piece.range_end):
            yield piece.key


def first_key(request: TxnRequest) -> bytes:
    """The first key that it names; empty where it names none."""
    return next((piece.key for piece in pieces(request)), b"")


def operations(request: TxnRequest) -> int:
    """What its longest list holds, where a nested transaction counts for as much as itself and its own longest list:
    so many operations are done at most, and about as many compares."""
    return max(len(request.compares), _weight(request.then), _weight(request.otherwise))


def problem_of(request: TxnRequest) -> str | None:
    """What is wrong with how it is put together, if anything is; its pieces are looked at elsewhere."""
    if _depth(request) > TXN_DEPTH_MAX:
        return f"transactions are nested deeper than TXN_DEPTH_MAX ({TXN_DEPTH_MAX}): use fewer levels"
    return _incomplete(request) or written_twice(request)


def _weight(done: Sequence[Operation]) -> int:
    return len(done) + sum(operations(each.txn) for each in done if each.HasField("txn"))


def _operations(request: TxnRequest) -> Iterator[Operation]:
    yield from request.then
    yield from request.otherwise


def _nested(request: TxnRequest) -> Iterator[TxnRequest]:
    return (operation.txn for operation in _operations(request) if operation.HasField("txn"))


def _depth(request: TxnRequest) -> int:
    return 1 + max(map(_depth, _nested(request)), default=0)


def _incomplete(request: TxnRequest) -> str | None:
    for compare in request.compares:
        if compare.WhichOneof("target") is None:
            return "a compare has no target: set one field of its `target` oneof"
        if compare.operator not in OPERATORS:
            return "a compare has an invalid operator"
        if compare.HasField("unchanged_since") and compare.operator != Compare.EQUAL:
            return "an unchanged_since compare must use the operator EQUAL"
        if compare.range_end and compare.HasField("held"):
            return "a held compare applies to a single lock: leave range_end empty"
    for operation in _operations(request):
        kind = operation.WhichOneof("request")
        if kind is None:
            return "an operation contains no request: set one field of its `request` oneof"
        problem = _incomplete(operation.txn) if kind == "txn" else None
        if kind in ("get", "range"):
            asked = [name for name in _OF_THEIR_OWN if getattr(getattr(operation, kind), name)]
            problem = f"a read cannot set {asked[0]}: leave it unset" if asked else None
        if kind == "leased_put" and (operation.leased_put.ttl_ms or not operation.leased_put.lease):
            return "a put cannot set ttl_ms, and its lease must not be 0: grant a lease first and pass its id"
        if problem:
            return problem
    return None


class _Writes(NamedTuple):
    puts: set[bytes]
    deletes: list[tuple[bytes, bytes | None]]


class _WrittenTwice(Exception):
    """Names the key."""


def written_twice(request: TxnRequest) -> str | None:
    """What is wrong where one list of operations would change a key twice."""
    try:
        _writes_of_either(request)
    except _WrittenTwice as key:
        return f"key {key} is put twice, or both put and deleted, in one branch: write each key only once"
    return None


def _writes_of_either(request: TxnRequest) -> _Writes:
    """Of both alternatives. Only one will be done, so that they may write the same keys."""
    then, otherwise = _writes_of_list(request.then), _writes_of_list(request.otherwise)
    return _Writes(then.puts | otherwise.puts, then.deletes + otherwise.deletes)


def _writes_of_list(done: Sequence[Operation]) -> _Writes:
    each = [_writes_of(operation) for operation in done]
    listed = _Writes(set(), [])
    for writes in each:
        if common := listed.puts & writes.puts:
            raise _WrittenTwice(repr(min(common)))
        listed.puts.update(writes.puts)
        listed.deletes.extend(writes.deletes)
    puts = sorted(listed.puts)
    for writes in each:
        own = sorted(writes.puts)  # of a nested transaction, whose lists were looked at themselves
        for deleted in writes.deletes:
            places = _within(puts, deleted)
            if len(places) > len(_within(own, deleted)):
                raise _WrittenTwice(repr(next(puts[at] for at in places if puts[at] not in writes.puts)))
    return listed


def _writes_of(operation: Operation) -> _Writes:
    kind = operation.WhichOneof("request")
    if kind == "put":
        return _Writes({operation.put.key}, [])
    if kind == "leased_put":
        return _Writes({operation.leased_put.put.key}, [])
    if kind == "delete":
        return _Writes(set(), [span(operation.delete.key, operation.delete.range_end)])
    return _writes_of_either(operation.txn) if kind == "txn" else _Writes(set(), [])


def _within(keys: Sequence[bytes], deleted: tuple[bytes, bytes | None]) -> range:
    """The places of those sorted keys that are deleted."""
    start, end = deleted
    return range(bisect_left(keys, start), len(keys) if end is None else bisect_left(keys, end))
