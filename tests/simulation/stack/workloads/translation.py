"""Converts transactions between their three forms: the model's, the SDK's, and that in a log entry."""

import operator
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, cast

from ostraka import txn as sdk
from ostraka._protocol.values import DeleteResult, KeyValue, PutResult, RangeResult, TxnResult
from ostraka.v1 import kv_pb2
from ostraka.v1.exchange_pb2 import Command
from tests.rigs.witness import (
    Answer,
    Changed,
    Compare,
    Count,
    Delete,
    Done,
    Get,
    Put,
    Range,
    Request,
    Row,
    Txn,
    just_after,
)

Part = Get | Range | Count | Put | Delete

_FIELDS: Final[dict[str, Callable[[bytes], Any]]] = {
    "value": sdk.value, "version": sdk.version,
    "create_revision": sdk.create_revision, "mod_revision": sdk.mod_revision,
}  # fmt: skip
_OPERATORS: Final[dict[str, Callable[[Any, Any], sdk.Compare]]] = {
    "==": operator.eq, "!=": operator.ne, ">": operator.gt, "<": operator.lt,
}  # fmt: skip
_WIRE: Final = {
    kv_pb2.Compare.EQUAL: "==", kv_pb2.Compare.NOT_EQUAL: "!=", kv_pb2.Compare.GREATER: ">", kv_pb2.Compare.LESS: "<",
}  # fmt: skip


def row_of(found: KeyValue | None) -> Row | None:
    """Convert a row of the SDK to the model's form."""
    if found is None:
        return None
    return Row(found.key, found.value, found.create_revision, found.mod_revision, found.version)


def compares(request: Txn) -> list[sdk.Compare]:
    """Convert the model's comparisons to the SDK's form."""
    return [_OPERATORS[each.operator](_FIELDS[each.field](each.key), each.operand) for each in request.compares]


def operations(parts: Iterable[Part]) -> list[sdk.Operation[Any]]:
    """Convert the model's operations to the SDK's form."""
    return list(map(_operation, parts))


def _operation(part: Part) -> sdk.Operation[Any]:
    match part:
        case Get(key):
            return sdk.Get(key)
        case Put(key, value, prev):
            return sdk.Put(key, value, prev=prev)
        case Delete(start, end):
            return sdk.Delete(start, end=end)
        case Count(start, end):
            return sdk.Count(start, end)
        case Range(start, end, limit, keys_only):
            return sdk.Range(start, end, limit=limit, keys_only=keys_only)


def model_result(result: TxnResult) -> Done:
    """Convert the SDK's result to the model's form."""
    return Done(result.succeeded, tuple(map(_result, result.results)))


def _result(result: object) -> Answer:
    match result:
        case PutResult():
            return Changed(result.revision, row_of(result.prev))
        case RangeResult():
            return tuple(row for each in result.kvs if (row := row_of(each)) is not None)
        case DeleteResult():
            return result.deleted
        case KeyValue() | None:
            return row_of(result)
    assert isinstance(result, int)
    return result


def requested(command: Command) -> Sequence[Request]:
    """Return the requests of a logged command in order. The result is empty if the command changes no key."""
    match command.WhichOneof("request"):
        case "txn":
            return (_txn(command.txn),)
        case "txns":
            return tuple(map(_txn, command.txns.txns))
        case "puts":
            return tuple(map(Put, command.puts.keys, command.puts.values, strict=False))
        case "put" | "delete":
            return (_part(command),)
    return ()


def _txn(request: kv_pb2.TxnRequest) -> Txn:
    compares = tuple(map(_compare, request.compares))
    return Txn(compares, tuple(map(_part, request.then)), tuple(map(_part, request.otherwise)))


def _compare(compare: kv_pb2.Compare) -> Compare:
    field = cast("Any", compare.WhichOneof("target"))
    return Compare(compare.key, field, cast("Any", _WIRE[compare.operator]), getattr(compare, field))


def _part(of: Command | kv_pb2.Operation) -> Part:
    kind = of.WhichOneof("request")
    if kind == "put":
        return Put(of.put.key, of.put.value, of.put.prev_kv)
    if kind == "delete":
        return Delete(of.delete.key, of.delete.range_end or just_after(of.delete.key))
    if kind == "get":
        return Get(of.get.key)
    assert kind == "range", f"the workload never sends {kind}"
    if of.range.count_only:
        return Count(of.range.key, of.range.range_end)
    return Range(of.range.key, of.range.range_end, of.range.limit or None, of.range.keys_only)
