"""The description of a seeded bug, and helpers that patch it into the real code in memory."""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from functools import wraps
from typing import Any
from unittest.mock import patch

from tests.simulation.faults import Fault
from tests.simulation.tiers import DEFAULT_TIER

type Patches = Iterable[AbstractContextManager[Any]]
type Function = Callable[..., Any]

WAKES_AT = 40
"""The number of decided slots after which a bug becomes active, so that the cluster forms before the bug acts."""


@dataclass(frozen=True, slots=True)
class Mutant:
    """A seeded bug, the faults that expose it, and the invariants of which at least one must then be violated."""

    invariants: frozenset[str]
    patches: Callable[[], Patches]
    faults: frozenset[Fault] = frozenset()
    number: int | None = None
    """The bug's number in the table of seeded bugs in DESIGN.md, if it has one."""
    tier: str = DEFAULT_TIER
    script: Callable[[int], object] | None = None
    """A scripted run that takes a seed. It replaces the tier's plans if those almost never reach the bug."""

    def alive(self) -> ExitStack:
        """Return a context within which the bug is patched in."""
        stack = ExitStack()
        for each in self.patches():
            stack.enter_context(each)
        return stack


def decided_through(holder: Any) -> int:
    """Return the decided prefix of the object that a patched method is called on."""
    through: int = holder.decided_through
    return through


def sleeping(sound: Function, bug: Function, decided: Callable[..., int] = decided_through) -> Function:
    """Return a function that calls `sound` until `decided(first argument)` reaches `WAKES_AT`, and then `bug`."""

    @wraps(bug)
    def either(holder: Any, *arguments: Any, **named: Any) -> Any:
        function = bug if decided(holder) >= WAKES_AT else sound
        return function(holder, *arguments, **named)

    return either


def method(
    owner: type, name: str, bug: Function, decided: Callable[..., int] = decided_through
) -> AbstractContextManager[Any]:
    """Patch a method so that `bug` replaces it once `WAKES_AT` slots are decided."""
    return patch.object(owner, name, sleeping(getattr(owner, name), bug, decided))
