"""Converts the conditions of a single put or delete to a transaction's compares, and its failure to a result."""

from __future__ import annotations

from ostraka._codec import Bytes
from ostraka.txn import Compare, absent, mod_revision, value
from ostraka.values import KeyValue, TxnResult


def conditions_of(key: bytes, if_absent: bool, if_value: Bytes | None, if_revision: int | None) -> list[Compare]:
    """Return the compares for the conditions of a put or delete. Raises ValueError or TypeError."""
    if if_absent and (if_value is not None or if_revision is not None):
        raise ValueError("if_absent cannot be combined with if_value or if_revision, which describe an existing key")
    conditions = [absent(key)] if if_absent else []
    if if_value is not None:
        conditions.append(value(key) == if_value)
    if if_revision is not None:
        if type(if_revision) is not int:
            raise TypeError(f"if_revision must be an int, such as a key's mod_revision; got {if_revision!r:.100}")
        if if_revision == 0 and if_value is not None:
            raise ValueError("if_revision=0 requires a missing key, so it cannot be combined with if_value")
        conditions.append(mod_revision(key) == if_revision)
    return conditions


def current_of(failed: TxnResult) -> tuple[KeyValue, ...]:
    """Return the key that a conditional write has read instead of writing, if it read one."""
    return tuple(result for result in failed.results if isinstance(result, KeyValue))
