"""The sequential specification of one key (a register), against which linearizability is checked.

A put always changes the key, and a delete of an absent key changes nothing. Revisions increase strictly along the key's
changes, and a get must report exactly the revision of the change that it reads. If the store did not report the
revision of the last change, the model tracks only a lower bound until a get reports the exact value.
"""

from enum import Enum
from typing import Literal, NamedTuple

from ostraka.checking._history import Kind, Operation


class Unread(Enum):
    """A placeholder for any written value that no get returned. The checker treats all such values as equal."""

    UNREAD = "a value that no get returned"


UNREAD: Literal[Unread.UNREAD] = Unread.UNREAD


class Register(NamedTuple):
    """The value and revision of one key between two operations, as the linearizability checker models them."""

    value: bytes | Unread | None
    """The key's value, or None if the key is absent."""
    revision: int
    """The revision of the last change, or a lower bound on it. The next change has a higher revision."""
    exact: bool
    """Whether `revision` is the actual revision of the last change instead of a lower bound."""


ABSENT = Register(None, 0, exact=False)
"""The initial state of every key."""


class Effect(NamedTuple):
    """An operation prepared for the linearizability search, with the time interval in which it can take effect.

    It is either a successful operation or a write that may have been applied.
    """

    operation: Operation
    call: float
    before: float
    """The latest time at which the operation can take effect, or infinity if it may never have taken effect."""
    value: bytes | Unread | None
    """The key's value after the operation."""
    revision: int | None
    """The revision that the operation reported, or that was inferred from other operations."""


class RegisterModel:
    """Specifies how get, put and delete act on one key, for the linearizability search in `wgl.search`."""

    initial = ABSENT

    def step(self, state: Register, effect: Effect) -> Register | None:
        """Return the key's state after the operation `effect`, or None if its result is impossible in `state`."""
        operation = effect.operation
        if operation.kind is Kind.GET:
            return _get(state, effect.value, effect.revision)
        if operation.kind is Kind.DELETE:
            return _delete(state, operation.existed, effect.revision)
        if effect.value is UNREAD and state.value is not None:
            return None  # Prune: any operation that can follow this put can also follow the current value.
        return _change(state, effect.value, effect.revision)

    def is_read(self, effect: Effect) -> bool:
        """Return whether the operation `effect` never changes the key: it is a get, or a delete that found nothing."""
        return effect.operation.kind is Kind.GET or effect.operation.existed is False


def _get(state: Register, value: bytes | Unread | None, revision: int | None) -> Register | None:
    if value != state.value:
        return None
    if revision is None or (state.exact and revision == state.revision):
        return state
    if state.exact or revision < state.revision:
        return None
    return Register(value, revision, exact=True)  # The get reveals a revision that the write did not report.


def _delete(state: Register, existed: bool | None, revision: int | None) -> Register | None:
    exists = state.value is not None
    if existed is not None and existed is not exists:
        return None
    return _change(state, None, revision) if exists else state


def _change(state: Register, value: bytes | Unread | None, revision: int | None) -> Register | None:
    if revision is None:
        return Register(value, state.revision + 1, exact=False)
    if revision <= state.revision:
        return None
    return Register(value, revision, exact=True)
