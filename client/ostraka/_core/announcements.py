"""The hook through which the SDK's objects announce a lasting change, such as a held lock or a stopped queue.

An object says what has changed and how that can be undone. An observer decides whether and when to undo it.
Without an observer, an announcement has no effect.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from ostraka._core.calls.caller import ClusterCaller

type Observer = Callable[[Any, Callable[[Any], object], ClusterCaller | None], None]

observers: Final[list[Observer]] = []
"""The last of these functions receives the arguments of each call of `announce`."""


def announce[Subject](subject: Subject, undo: Callable[[Subject], object], caller: ClusterCaller | None = None) -> None:
    """Report a change of `subject` that outlasts the current call.

    Args:
        subject: The object that has changed.
        undo: Reverts the change without a request. It must not reference `subject`, which it would keep alive.
        caller: The caller on whose event loop `undo` must run. Without one, any thread may run it.
    """
    for observe in observers[-1:]:  # The slice is safe even if another thread removes the observer.
        observe(subject, undo, caller)


def announce_assignment(subject: object, *names: str) -> None:
    """Announce that these attributes are about to change. Undoing that restores their current values."""
    if observers:
        values = {name: getattr(subject, name) for name in names}
        announce(subject, lambda changed: vars(changed).update(values))
