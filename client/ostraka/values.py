"""What calls return. Keys and values are bytes, also where they were written as str."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, cast

if TYPE_CHECKING:
    from ostraka.txn import Operation

Done = TypeVar("Done")


class KeyValue(NamedTuple):
    """A key with its value, as of the revision that was read. A tuple, because programs read very many of them."""

    key: bytes
    value: bytes
    """Empty where only keys were asked for."""
    create_revision: int
    """The shard's revision at the put that created the key."""
    mod_revision: int
    """The shard's revision at the last put."""
    version: int
    """Puts since the key was created: 1 for a new key."""


@dataclass(frozen=True, slots=True)
class Read:
    """A key, and which state of it was read."""

    kv: KeyValue | None
    """None if the key does not exist."""
    revision: int
    """The shard's revision on the node that answered."""
    read_revision: int
    """The revision that was read: the same, unless you asked for an older one."""
    staleness: float | None
    """The answer is at most so many seconds old; None without `max_staleness`."""
    lease: int = 0
    """The lease that the key is attached to; 0 without one, and where the past was read."""


@dataclass(frozen=True, slots=True)
class PutResult:
    """A put that took effect."""

    revision: int
    """The shard's revision that this put made. 0 where its transaction or fence also names an earlier shard."""
    prev: KeyValue | None = None
    """The previous value: only if asked for, and if the key existed."""


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """A delete that took effect, even if there was no key to delete."""

    revision: int
    """The shard's revision afterwards; made by this delete if it deleted anything. May be 0, as with a put."""
    deleted: int
    """How many keys there were."""
    prev: tuple[KeyValue, ...] = ()
    """The deleted keys, in order: only if asked for."""


@dataclass(frozen=True, slots=True)
class RangeResult:
    """The keys that a Range read in a transaction."""

    kvs: tuple[KeyValue, ...]
    more: bool
    """There are keys beyond the limit."""
    count: int
    """Keys in the range, regardless of limit and filters."""


@dataclass(frozen=True, slots=True)
class TxnResult:
    """A transaction that was executed."""

    revision: int
    """The shard's revision afterwards; made by its writes if there were any."""
    succeeded: bool
    """Whether all compares held, so that `then` was executed; else `otherwise` was."""
    results: tuple[Result, ...]
    """One for each operation of the executed list, in order."""
    _done: tuple[Operation[Any], ...] = field(repr=False, compare=False, default=())

    def __getitem__(self, operation: Operation[Done]) -> Done:
        """The result of this operation object. Raises KeyError if it is not in the list that was executed."""
        for each, result in zip(self._done, self.results, strict=True):
            if each is operation:
                return cast("Done", result)
        raise KeyError(f"{operation!r} was not done: it is not in the list that the compares chose")


Result = KeyValue | RangeResult | PutResult | DeleteResult | TxnResult | int | None
"""Of a Get, Range, Put, Delete, Txn, Count; None of a Get that found nothing."""
