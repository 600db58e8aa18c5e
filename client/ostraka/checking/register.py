"""The sequential model of one key. A put always changes the key, and a delete of an absent key changes nothing.

One model state represents all registers that are consistent with the operations so far. They have the same value. If
the revision of the last change was not reported, their revisions differ, and `revision` is the lowest possible.
"""

from __future__ import annotations

from enum import Enum
from typing import Literal, NamedTuple

from .history import Kind, Operation


class Unread(Enum):
    """A placeholder for all values that no get returned. The history cannot distinguish such values."""

    UNREAD = "a value that no get returned"


UNREAD: Literal[Unread.UNREAD] = Unread.UNREAD


class Register(NamedTuple):
    """The state of a key between two operations."""

    value: bytes | Unread | None
    """The key's value, or None if the key is absent."""
    revision: int
    """The revision of the last change, or a lower bound on it. The next change has a higher revision."""
    exact: bool
    """Whether `revision` is the actual revision of the last change instead of a lower bound."""


ABSENT = Register(None, 0, False)
"""The initial state of every key."""


class Effect(NamedTuple):
    """A successful operation, or a write that may have been applied, with the time interval of its effect."""

    operation: Operation
    call: float
    before: float
    """The latest time at which the operation can take effect. It is infinite if the operation is optional."""
    value: bytes | Unread | None
    """The key's value after the operation."""
    revision: int | None
    """The revision that the operation reported, or that was inferred from other operations."""


class RegisterModel:
    """The model of one key, for use with `wgl.search`."""

    initial = ABSENT

    def step(self, state: Register, effect: Effect) -> Register | None:
        """Return the state after `effect`, or None if the operation's result is impossible in `state`."""
        operation = effect.operation
        if operation.kind is Kind.GET:
            return _get(state, effect.value, effect.revision)
        if operation.kind is Kind.DELETE:
            return _delete(state, operation.existed, effect.revision)
        if effect.value is UNREAD and state.value is not None:
            return None  # Prune: any operation that can follow this put can also follow the current value.
        return _change(state, effect.value, effect.revision)

    def is_read(self, effect: Effect) -> bool:
        """Return whether `effect` leaves the key unchanged in every state in which it is possible."""
        return effect.operation.kind is Kind.GET or effect.operation.existed is False


def _get(state: Register, value: bytes | Unread | None, revision: int | None) -> Register | None:
    if value != state.value:
        return None
    if revision is None or (state.exact and revision == state.revision):
        return state
    if state.exact or revision < state.revision:
        return None
    return Register(value, revision, True)


def _delete(state: Register, existed: bool | None, revision: int | None) -> Register | None:
    exists = state.value is not None
    if existed is not None and existed is not exists:
        return None
    return _change(state, None, revision) if exists else state


def _change(state: Register, value: bytes | Unread | None, revision: int | None) -> Register | None:
    if revision is None:
        return Register(value, state.revision + 1, False)
    if revision <= state.revision:
        return None
    return Register(value, revision, True)
