"""What a transaction is made of: compares, and operations.

    from ostraka.txn import Get, Put, value

    done = client.txn([value("door") == "shut"], then=[Put("door", "open")], otherwise=[Get("door")])
    if not done.succeeded:
        print("it is", done.results[0])

If all compares hold, `then` is executed, else `otherwise`: atomically and under one revision. Compares see the state
before the transaction, operations also the writes before them in their list.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final, Generic, NoReturn, TypeVar

from ostraka._codec import (
    END_OF_KEYS,
    Fence,
    Leased,
    ReadOptions,
    SortBy,
    as_bytes,
    delete_result,
    get_result,
    key_or_range,
    key_range,
    key_values,
    put_order_and_filters,
    put_result,
)
from ostraka.position import Position
from ostraka.v1 import kv_pb2
from ostraka.values import DeleteResult, KeyValue, PutResult, RangeResult, TxnResult

__all__ = [
    "Compare",
    "Count",
    "Delete",
    "Get",
    "Operation",
    "Put",
    "Range",
    "RangeResult",
    "Txn",
    "TxnResult",
    "absent",
    "create_revision",
    "exists",
    "held",
    "lease",
    "mod_revision",
    "value",
    "version",
]

Bytes = bytes | str
T = TypeVar("T")
Done = TypeVar("Done", covariant=True)

# -- compares

_EQUAL: Final = kv_pb2.Compare.EQUAL
_NOT_EQUAL: Final = kv_pb2.Compare.NOT_EQUAL
_GREATER: Final = kv_pb2.Compare.GREATER
_LESS: Final = kv_pb2.Compare.LESS


@dataclass(frozen=True, slots=True)
class Compare:
    """Made by comparing `value`, `version`, `create_revision`, `mod_revision` or `lease`; decided by the cluster."""

    wire: kv_pb2.Compare

    def __bool__(self) -> NoReturn:
        raise TypeError(
            "a compare is decided by the cluster, not here: give it to txn(). All of a transaction's compares have to "
            "hold; `and`, `or`, `not` and chains like 0 < version(key) < 3 are not for them"
        )


class _Field(ABC, Generic[T]):
    """Something of a key, or of each key of a range, compared with a T."""

    def __init__(self, target: str, keys: tuple[bytes, bytes]) -> None:
        self._target = target
        self._keys = keys

    def _compared(self, operator: kv_pb2.Compare.Operator.ValueType, other: object) -> Compare:
        wire = kv_pb2.Compare(operator=operator)
        wire.key, wire.range_end = self._keys
        setattr(wire, self._target, self._operand(other))
        return Compare(wire)

    @abstractmethod
    def _operand(self, other: object) -> object:
        """The other side as the field takes it. Raises TypeError or ValueError if it is no T."""

    # Not a bool: the comparison itself is what is wanted.
    def __eq__(self, other: object) -> Compare:  # type: ignore[override]
        return self._compared(_EQUAL, other)

    def __ne__(self, other: object) -> Compare:  # type: ignore[override]
        return self._compared(_NOT_EQUAL, other)

    def __gt__(self, other: T) -> Compare:
        return self._compared(_GREATER, other)

    def __lt__(self, other: T) -> Compare:
        return self._compared(_LESS, other)

    __hash__ = None  # type: ignore[assignment]


class ValueField(_Field[Bytes]):
    """Compared with bytes, or str (UTF-8), in the order of bytes."""

    def _operand(self, other: object) -> bytes:
        return as_bytes(other)  # type: ignore[arg-type]


class NumberField(_Field[int]):
    """Compared with whole numbers from 0."""

    def _operand(self, other: object) -> int:
        if type(other) is not int:
            raise TypeError(f"{self._target} is compared with an int, not {type(other).__name__}")
        if not 0 <= other < 1 << 64:
            raise ValueError(f"{self._target} is compared with {other}; it counts from 0")
        return other


def value(key: Bytes | None = None, end: Bytes | None = None, *, prefix: Bytes | None = None) -> ValueField:
    """The value of a key, or of each key of [key, end) or with a prefix: `value("a") == "1"`. Never holds for a missing
    key."""
    return ValueField("value", key_or_range(key, end, prefix))


def version(key: Bytes | None = None, end: Bytes | None = None, *, prefix: Bytes | None = None) -> NumberField:
    """Puts since the key was created; 0 if the key does not exist, or the range is empty."""
    return NumberField("version", key_or_range(key, end, prefix))


def create_revision(key: Bytes | None = None, end: Bytes | None = None, *, prefix: Bytes | None = None) -> NumberField:
    """The revision of the put that created the key; 0 as with `version`."""
    return NumberField("create_revision", key_or_range(key, end, prefix))


def mod_revision(key: Bytes | None = None, end: Bytes | None = None, *, prefix: Bytes | None = None) -> NumberField:
    """The revision of the last put: `mod_revision(kv.key) == kv.mod_revision` holds while nobody has touched it since
    `kv` was read. 0 as with `version`."""
    return NumberField("mod_revision", key_or_range(key, end, prefix))


def lease(key: Bytes | None = None, end: Bytes | None = None, *, prefix: Bytes | None = None) -> NumberField:
    """The lease that the key is attached to; 0 without a lease, and as with `version`."""
    return NumberField("lease", key_or_range(key, end, prefix))


def absent(key: Bytes | None = None, end: Bytes | None = None, *, prefix: Bytes | None = None) -> Compare:
    """The key does not exist; of a range or prefix: no key does."""
    return version(key, end, prefix=prefix) == 0


def exists(key: Bytes | None = None, end: Bytes | None = None, *, prefix: Bytes | None = None) -> Compare:
    """The key exists; of a range or prefix: at least one does."""
    return version(key, end, prefix=prefix) > 0


def held(lock: Fence) -> Compare:
    """The lock is held as it is now by the caller, or with this token: `held(lock)`, `held(("orders/17", token))`."""
    name, token = lock if isinstance(lock, tuple) else lock.fence
    return Compare(kv_pb2.Compare(operator=_EQUAL, key=as_bytes(name), held=token))


# -- operations


class Operation(ABC, Generic[Done]):
    """Part of a transaction. `Done` is the type of its result."""

    writes: bool = False

    @abstractmethod
    def put_into(self, operation: kv_pb2.Operation) -> None:
        """Write it into a request."""

    @abstractmethod
    def result(self, response: kv_pb2.OperationResponse) -> Done:
        """The result in a response."""


@dataclass(frozen=True, eq=False)
class Put(Operation[PutResult]):
    """Set a key. `prev`: also return the previous value."""

    key: Bytes
    value: Bytes
    _: KW_ONLY
    prev: bool = False
    lease: Leased | int | None = None
    """The key goes when it ends."""

    writes = True

    def put_into(self, operation: kv_pb2.Operation) -> None:
        request = operation.put if self.lease is None else operation.leased_put.put
        request.key, request.value, request.prev_kv = as_bytes(self.key), as_bytes(self.value), self.prev
        if self.lease is not None:
            operation.leased_put.lease = self.lease if isinstance(self.lease, int) else self.lease.id

    def result(self, response: kv_pb2.OperationResponse) -> PutResult:
        return put_result(response.put)


@dataclass(frozen=True, eq=False)
class Get(Operation[KeyValue | None]):
    """Read a key as the transaction has left it so far, or at a `revision`. None if it does not exist."""

    key: Bytes
    _: KW_ONLY
    revision: int | None = None

    def put_into(self, operation: kv_pb2.Operation) -> None:
        operation.get.key = as_bytes(self.key)
        ReadOptions(self.revision).put_into(operation.get)

    def result(self, response: kv_pb2.OperationResponse) -> KeyValue | None:
        return get_result(response.get)


@dataclass(frozen=True, eq=False)
class Range(Operation[RangeResult]):
    """Read the keys of [start, end) or of a prefix, as the transaction has left them so far, or at a `revision`. The
    options are those of `Client.range`, but that a revision is one shard's. The transaction raises TooLarge if the
    result does not fit into one answer."""

    start: Bytes | None = None
    end: Bytes | None = None
    _: KW_ONLY
    prefix: Bytes | None = None
    limit: int | None = None
    keys_only: bool = False
    sort_by: SortBy = "key"
    descending: bool = False
    mod_revisions: tuple[int | None, int | None] = (None, None)
    create_revisions: tuple[int | None, int | None] = (None, None)
    revision: int | None = None

    def put_into(self, operation: kv_pb2.Operation) -> None:
        if self.limit is not None and self.limit < 1:
            raise ValueError(f"limit is {self.limit}; in a transaction it must be 1 or more")
        request = operation.range
        request.key, request.range_end = key_range(self.start, self.end, self.prefix)
        request.limit, request.keys_only = self.limit or 0, self.keys_only
        put_order_and_filters(request, self.sort_by, self.descending, self.mod_revisions, self.create_revisions)
        _put_revision(self.revision, request)

    def result(self, response: kv_pb2.OperationResponse) -> RangeResult:
        found = response.range
        return RangeResult(tuple(key_values(found.kvs)), found.more, found.count)


@dataclass(frozen=True, eq=False)
class Count(Operation[int]):
    """The number of keys in [start, end) or of a prefix, as the transaction has left them so far."""

    start: Bytes | None = None
    end: Bytes | None = None
    _: KW_ONLY
    prefix: Bytes | None = None
    revision: int | None = None

    def put_into(self, operation: kv_pb2.Operation) -> None:
        request = operation.range
        request.key, request.range_end = key_range(self.start, self.end, self.prefix)
        request.count_only = True
        _put_revision(self.revision, request)

    def result(self, response: kv_pb2.OperationResponse) -> int:
        return response.range.count


def _put_revision(revision: int | Position | None, request: kv_pb2.RangeRequest) -> None:
    """A transaction takes no position, but the revision that it has for the range. Raises ValueError."""
    if isinstance(revision, Position):
        end = b"" if request.range_end == END_OF_KEYS else request.range_end
        revision = revision.revision_of_range(request.key, end)
        if revision is None:
            raise ValueError(
                "the position has several shards in this range: read it outside the transaction, since the past stays "
                "as it is"
            )
    ReadOptions(revision).put_into(request)


@dataclass(frozen=True, eq=False)
class Delete(Operation[DeleteResult]):
    """Delete one key, the keys of [key, end), or all keys with `prefix`. `prev`: also return what was deleted."""

    key: Bytes | None = None
    end: Bytes | None = None
    _: KW_ONLY
    prefix: Bytes | None = None
    prev: bool = False

    writes = True

    def put_into(self, operation: kv_pb2.Operation) -> None:
        request = operation.delete
        request.key, request.range_end = key_or_range(self.key, self.end, self.prefix)
        request.prev_kv = self.prev

    def result(self, response: kv_pb2.OperationResponse) -> DeleteResult:
        return delete_result(response.delete)


class Txn(Operation[TxnResult]):
    """A transaction within another. All compares, also the nested ones, are decided before anything is executed."""

    def __init__(
        self,
        compares: Iterable[Compare] = (),
        *,
        then: Iterable[Operation[Any]] = (),
        otherwise: Iterable[Operation[Any]] = (),
    ) -> None:
        self.compares = tuple(compares)
        self.then, self.otherwise = tuple(then), tuple(otherwise)
        for compare in self.compares:
            if not isinstance(compare, Compare):
                raise TypeError(f"a compare is made with value(), version() and the like, it is no {_kind(compare)}")
        for operation in (*self.then, *self.otherwise):
            if not isinstance(operation, Operation):
                raise TypeError(f"an operation is a Put, Get, Range, Count, Delete or Txn, not {_kind(operation)}")
        self.writes = any(operation.writes for operation in (*self.then, *self.otherwise))

    def __repr__(self) -> str:
        return f"Txn({list(self.compares)!r}, then={list(self.then)!r}, otherwise={list(self.otherwise)!r})"

    def leased(self) -> Iterator[tuple[bytes, Any]]:
        """The keys that it puts with leases, and these."""
        for operation in (*self.then, *self.otherwise):
            if isinstance(operation, Txn):
                yield from operation.leased()
            elif isinstance(operation, Put) and operation.lease is not None:
                yield as_bytes(operation.key), operation.lease

    def put_into(self, operation: kv_pb2.Operation) -> None:
        operation.txn.SetInParent()  # it may be empty
        self.fill(operation.txn)

    def fill(self, request: kv_pb2.TxnRequest) -> None:
        """Write it into a request."""
        request.compares.extend(compare.wire for compare in self.compares)
        for listed, to in ((self.then, request.then), (self.otherwise, request.otherwise)):
            for operation in listed:
                operation.put_into(to.add())

    def result(self, response: kv_pb2.OperationResponse) -> TxnResult:
        return self.read(response.txn)

    def read(self, response: kv_pb2.TxnResponse) -> TxnResult:
        """The result in a response."""
        done = self.then if response.succeeded else self.otherwise
        results = tuple(operation.result(each) for operation, each in zip(done, response.responses, strict=True))
        return TxnResult(response.header.revision, response.succeeded, results, done)


def _kind(thing: object) -> str:
    return type(thing).__name__
