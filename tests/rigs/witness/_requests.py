"""The requests and results of the `Keyspace` model. They mirror `ostraka.v1.KV`."""

from dataclasses import dataclass
from typing import Literal

from ostraka.checking._text import encoded

type Field = Literal["value", "version", "create_revision", "mod_revision"]
type Operator = Literal["==", "!=", ">", "<"]


@dataclass(frozen=True, slots=True)
class Get:
    """A request to read `key`. The result is a `Row` with the value and revisions, or None if the key is absent."""

    key: bytes


@dataclass(frozen=True, slots=True)
class Range:
    """Reads the keys in [start, end). The result is a tuple of at most `limit` rows, in key order.

    If the server cut a page short because of its size, record it as a range that ends just after the page's last key.
    """

    start: bytes
    end: bytes | None
    """The exclusive end of the range, or None if the range is unbounded."""
    limit: int | None = None
    keys_only: bool = False
    """Whether the rows are returned with empty values."""


@dataclass(frozen=True, slots=True)
class Count:
    """Counts the keys in [start, end). The result is an int. An `end` of None means that the range is unbounded."""

    start: bytes
    end: bytes | None


@dataclass(frozen=True, slots=True)
class Put:
    """A request to set `key` to `value`. The result is a `Changed`, which holds the new revision."""

    key: bytes
    value: bytes
    prev: bool = False
    """Whether the put's result includes the key's previous value and revisions."""


@dataclass(frozen=True, slots=True)
class Delete:
    """Deletes the keys in [start, end). The result is the number of deleted keys.

    To delete a single key, use `Delete(key, just_after(key))`. An `end` of None means that the range is unbounded.
    """

    start: bytes
    end: bytes | None


@dataclass(frozen=True, slots=True)
class Row:
    """An existing key with its value, the revisions of its first and latest put, and its number of puts."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int


@dataclass(frozen=True, slots=True)
class Changed:
    """The result of a `Put`: the revision that it created and, if requested, the key's previous value and revisions."""

    revision: int
    prev: Row | None = None


@dataclass(frozen=True, slots=True)
class Compare:
    """A transaction's condition, which holds if `field` of `key` compares with `operand` as `operator` says.

    An absent key has version 0 and revisions 0. Every comparison of an absent key's value is false.
    """

    key: bytes
    field: Field
    operator: Operator
    operand: bytes | int


@dataclass(frozen=True, slots=True)
class Txn:
    """A transaction request, which executes `then` if all `compares` hold, and `otherwise` if not.

    The result is a `Done`, which holds the results of the executed operations.

    The branch executes atomically, and all its changes share one revision. Its reads see its earlier writes.
    """

    compares: tuple[Compare, ...]
    then: tuple[Get | Range | Count | Put | Delete, ...]
    otherwise: tuple[Get | Range | Count | Put | Delete, ...] = ()


@dataclass(frozen=True, slots=True)
class Done:
    """The result of a `Txn`: whether all compares held, and the results of the branch that was executed."""

    succeeded: bool
    answers: tuple[Answer, ...]


Request = Get | Range | Count | Put | Delete | Txn
Answer = Row | tuple[Row, ...] | int | Changed | Done | None


def just_after(key: bytes | str) -> bytes:
    """Return the smallest key that is greater than `key`."""
    return encoded(key) + b"\0"
