"""Lets the test kit undo what a test has done to objects that outlive it, such as a global queue or lock.

An object whose behavior depends on earlier calls reports each such change here. Outside a test, nothing is recorded.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeVar

Owner = TypeVar("Owner")


class Change(NamedTuple):
    """The arguments of one call of `undo_after_test`."""

    owner: weakref.ref[Any]
    undo: Callable[[Any], object]
    caller: Any


recordings: Final[list[list[Change]]] = []
"""The changes of each test that is running. The last list receives the new ones."""


def undo_after_test(owner: Owner, undo: Callable[[Owner], object], caller: object = None) -> None:
    """Call `undo(owner)` when the running test ends, if `owner` still exists. `undo` must not reference `owner`.

    With a client's `ClusterCaller`, this happens on that client's event loop, and only if it uses the test's cluster.
    """
    for changes in recordings[-1:]:
        changes.append(Change(weakref.ref(owner), undo, caller))


def restore_after_test(owner: object, *names: str) -> None:
    """Give these attributes their current values again when the running test ends. Call this before changing them."""
    if recordings:
        values = {name: getattr(owner, name) for name in names}
        undo_after_test(owner, lambda each: vars(each).update(values))
