"""Converts the conditions of a single put or delete to a transaction's compares, and its failure to a result."""

from types import EllipsisType

from ostraka._protocol.codec import Bytes
from ostraka._protocol.values import KeyValue, TxnResult
from ostraka.txn import Compare, absent, mod_revision, value


def conditions_of(
    key: bytes, if_absent: bool, if_value: Bytes | EllipsisType, if_revision: int | EllipsisType
) -> list[Compare]:
    """Return the compares for the conditions of a put or delete. Raises ValueError or TypeError."""
    for name, condition in (("if_value", if_value), ("if_revision", if_revision)):
        if condition is None:
            raise none_as_condition(name)
    if if_absent and (if_value is not ... or if_revision is not ...):
        raise ValueError("if_absent cannot be combined with if_value or if_revision, which describe an existing key")

    conditions = [absent(key)] if if_absent else []
    if if_value is not ...:
        conditions.append(value(key) == if_value)
    if if_revision is not ...:
        if type(if_revision) is not int:
            raise TypeError(f"if_revision must be an int, such as a key's mod_revision; got {if_revision!r:.100}")
        if if_revision == 0 and if_value is not ...:
            raise ValueError("if_revision=0 requires a missing key, so it cannot be combined with if_value")
        conditions.append(mod_revision(key) == if_revision)
    return conditions


def none_as_condition(name: str) -> TypeError:
    """Return the error for a condition of None, which usually comes from the read of a missing key."""
    return TypeError(
        f"{name} must not be None: to put a key only if it is missing, pass if_absent=True. "
        f"For an unconditional write, omit {name}"
    )


def current_of(failed: TxnResult) -> tuple[KeyValue, ...]:
    """Return the key that a conditional write has read instead of writing, if it read one."""
    return tuple(result for result in failed.results if isinstance(result, KeyValue))
