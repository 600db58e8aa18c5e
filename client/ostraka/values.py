"""The result types of client calls. Their keys and values are always bytes, even if they were written as str."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, Protocol, TypeVar, cast

Done = TypeVar("Done")
_Done_co = TypeVar("_Done_co", covariant=True)


class _Operation(Protocol[_Done_co]):
    """The protocol of an `ostraka.txn.Operation`, from which type checkers infer the type of the operation's result."""

    def result(self, response: Any) -> _Done_co: ...


class KeyValue(NamedTuple):
    """A key and its value at the revision that was read. It is a tuple, which is cheap to create in large numbers."""

    key: bytes
    value: bytes
    """The key's value. It is empty if the read used `keys_only`."""
    create_revision: int
    """The revision of the key's shard at which the key was created."""
    mod_revision: int
    """The revision of the key's shard at which the key was last modified."""
    version: int
    """The number of puts since the key was created. It is 1 for a new key."""


class Event(NamedTuple):
    """A change to one key, as delivered by a watch."""

    kind: Literal["put", "delete"]
    """Whether the key was put or deleted. A key whose lease or TTL ends is deleted."""
    key: bytes
    value: bytes
    """The new value. It is empty for a delete."""
    revision: int
    """The revision of the key's shard that made the change. One transaction or range delete has one revision."""
    create_revision: int = 0
    """The revision at which the key was created, or 0 for a delete."""
    version: int = 0
    """The number of puts since the key was created. It is 1 for a new key, and 0 for a delete."""
    lease: int = 0
    """The id of the lease that the key was put with, or 0."""
    prev: KeyValue | None = None
    """The key before the change, if the watch requested it and the key existed."""
    initial: bool = False
    """True if the event is part of the state at the start of the watch, instead of a change."""


@dataclass(frozen=True, slots=True)
class Read:
    """The result of `Client.read`: a key, and the revision at which it was read."""

    kv: KeyValue | None
    """The key that was read, with its value and revisions, or None if the key does not exist."""
    revision: int
    """The current revision of the key's shard on the node that served the read."""
    read_revision: int
    """The revision that was read. It equals `revision` unless you requested an older one."""
    staleness: float | None
    """An upper bound on the age of the result in seconds, or None if the read had no `max_staleness`."""
    lease: int = 0
    """The id of the key's lease. It is 0 if the key had no lease at the revision that was read."""


@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of a put that was applied."""

    revision: int
    """The revision that the put created in its shard.

    It is 0 if the put was part of a cross-shard write that another shard coordinated, which happens if its transaction
    or `fence` has a lower key in that shard.
    """
    prev: KeyValue | None = None
    """The previous value, if `prev=True` was passed and the key existed."""


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of a delete that was applied, even if no key matched."""

    revision: int
    """The shard's revision after the delete.

    It is 0 if the delete was part of a cross-shard write that another shard coordinated.
    """
    deleted: int
    """The number of keys that were deleted."""
    prev: tuple[KeyValue, ...] = ()
    """The deleted keys in key order, if `prev=True` was passed."""


@dataclass(frozen=True, slots=True)
class RangeResult:
    """The result of a `Range` operation in a transaction: the keys that it read, and their total count."""

    kvs: tuple[KeyValue, ...]
    more: bool
    """True if the range contains more keys than the operation's `limit` allowed it to return."""
    count: int
    """The number of keys in the range, regardless of limit and filters."""


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a conditional transaction. It is true if all compares were true."""

    revision: int
    """The revision, after the transaction, of the shard that holds its lowest key."""
    succeeded: bool
    """True if all compares were true and `then` was executed. False if `otherwise` was executed."""
    results: tuple[Result, ...]
    """One result for each operation of the branch that was executed (`then` or `otherwise`), in order."""
    _done: tuple[_Operation[Any], ...] = field(repr=False, compare=False, default=())

    def __bool__(self) -> bool:
        """Return `succeeded`, so that `if client.txn(...)` tests the compares."""
        return self.succeeded

    def __getitem__(self, operation: _Operation[Done]) -> Done:
        """Return the result of `operation`.

        Raises KeyError if it is not in the transaction branch that was executed.
        """
        for each, result in zip(self._done, self.results, strict=True):
            if each is operation:
                return cast("Done", result)
        raise KeyError(f"{operation!r} was not executed: check `succeeded` to see whether `then` or `otherwise` ran")


Result = KeyValue | RangeResult | PutResult | DeleteResult | TxnResult | int | None
"""The result of a Get, Range, Put, Delete, Txn or Count. None is the result of a Get that found no key."""
