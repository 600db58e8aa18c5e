"""The result types of client calls. Their keys and values are always bytes, even if they were written as str."""

import json
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, Protocol, cast

from ostraka._util.json_values import parse_json
from ostraka._util.public import public

__all__ = ["DeleteResult", "Event", "KeyValue", "PutResult", "RangeResult", "Read", "Result", "TxnResult"]


class _Operation[Done](Protocol):
    """The protocol of an `ostraka.txn.Operation`, from which type checkers infer the type of the operation's result."""

    def result(self, response: Any) -> Done: ...


@public("ostraka")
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

    @property
    def text(self) -> str:
        """The value decoded as UTF-8. Raises UnicodeDecodeError, which is a ValueError, if it is not valid UTF-8."""
        return _text(self.key, self.value)

    def json(self) -> Any:
        """Return the value parsed as JSON. Raises ValueError if it is not valid JSON in UTF-8."""
        return _json(self.key, self.value)


@public("ostraka")
class Event(NamedTuple):
    """A change to one key, as delivered by a watch."""

    kind: Literal["put", "delete"]
    """Whether the key was put or deleted. A key whose lease or TTL ends is deleted."""
    key: bytes
    value: bytes
    """The new value. It is empty for a delete."""
    revision: int
    """The revision of the key's shard that made the change. A transaction has one revision in each shard."""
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
    more: bool = False
    """True if the next event belongs to the same transaction, or to the same state of all keys."""

    @property
    def text(self) -> str:
        """The new value decoded as UTF-8, as in `KeyValue.text`. It is empty for a delete."""
        return _text(self.key, self.value)

    def json(self) -> Any:
        """Return the new value parsed as JSON, as in `KeyValue.json`. Raises ValueError for a delete."""
        if self.kind == "delete":
            raise ValueError(f"key {self.key!r:.100} was deleted, so its event has no value: check `kind` first")
        return _json(self.key, self.value)


def _text(key: bytes, value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError as error:
        error.reason += f" in the value of key {key!r:.100}; use `value` for binary data"
        raise


def _json(key: bytes, value: bytes) -> Any:
    try:
        return parse_json(_text(key, value).removeprefix("\N{BYTE ORDER MARK}"))
    except json.JSONDecodeError as error:
        message = f"the value of key {key!r:.100} is not valid JSON: {error.msg}"
        raise json.JSONDecodeError(message, error.doc, error.pos) from None


@public("ostraka")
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


@public("ostraka")
@dataclass(frozen=True, slots=True)
class PutResult:
    """The result of a put. It is true unless the put had a condition that was false."""

    revision: int
    """The revision that the put created in its shard.

    It is 0 if the put was part of a cross-shard write that another shard coordinated, which happens if its transaction
    has a lower key in that shard. A fenced put also returns 0 if its shard becomes unavailable just after the commit.
    """
    prev: KeyValue | None = None
    """The previous value, if `prev=True` was passed and the key existed. It is the current value if not `applied`."""
    applied: bool = field(default=True, kw_only=True)
    """False if a condition such as `if_absent` was false. `revision` is then the shard's current revision."""
    lease: int = field(default=0, kw_only=True, compare=False)
    """The id of the key's lease after the put, including one that `ttl` created, or 0 if the key is permanent."""

    def __bool__(self) -> bool:
        """Return `applied`, so that `if client.put(..., if_absent=True)` tests the condition."""
        return self.applied

    def __repr__(self) -> str:
        return f"PutResult(revision={self.revision}, prev={self.prev!r}{_unless_applied(self.applied)})"


@public("ostraka")
@dataclass(frozen=True, slots=True)
class DeleteResult:
    """The result of a delete. It is true only if a key was deleted."""

    revision: int
    """The shard's revision after the delete.

    It is 0 if the delete was part of a cross-shard write that another shard coordinated. With `atomic=False`, it is the
    revision of the last page, or 0 if no key matched.
    """
    deleted: int
    """The number of keys that were deleted."""
    prev: tuple[KeyValue, ...] = ()
    """The deleted keys in key order, if `prev=True` was passed. It holds the current value if not `applied`."""
    applied: bool = field(default=True, kw_only=True)
    """False if a condition such as `if_value` was false."""

    def __bool__(self) -> bool:
        """Return whether a key was deleted, so that `if client.delete(key)` is true for only one of its callers."""
        return self.deleted > 0

    def __repr__(self) -> str:
        shown = f"revision={self.revision}, deleted={self.deleted}, prev={self.prev!r}"
        return f"DeleteResult({shown}{_unless_applied(self.applied)})"


def _unless_applied(applied: bool) -> str:
    return "" if applied else ", applied=False"


@public("ostraka")
@dataclass(frozen=True, slots=True)
class RangeResult:
    """The result of a `Range` operation in a transaction: the keys that it read, and their total count.

    It is true if it contains a key.
    """

    kvs: tuple[KeyValue, ...]
    more: bool
    """True if the range contains more keys than the operation's `limit` allowed it to return."""
    count: int
    """The number of keys in the range, regardless of limit and filters. It is 0 with `without_count`."""

    def __bool__(self) -> bool:
        """Return whether the operation has read a key."""
        return bool(self.kvs)


@public("ostraka")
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

    def __getitem__[Done](self, operation: _Operation[Done]) -> Done:
        """Return the result of `operation`.

        Raises KeyError if it is not in the transaction branch that was executed.
        """
        for executed, result in zip(self._done, self.results, strict=True):
            if executed is operation:
                return cast("Done", result)
        raise KeyError(f"{operation!r} was not executed: check `succeeded` to see whether `then` or `otherwise` ran")


Result = KeyValue | RangeResult | PutResult | DeleteResult | TxnResult | int | None
"""The result of an operation in a transaction. None is the result of a Get that found no key."""
