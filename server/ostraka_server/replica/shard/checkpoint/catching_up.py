"""Tracks the replicas that fetch a group's log from this one, so that it is not truncated ahead of them."""

from collections.abc import Callable
from typing import Final, NamedTuple

from ostraka._util.clock import Clock
from ostraka_server.base.values import ReplicaId

PROGRESS_S: Final = 15.0
"""The log is no longer kept for a replica that has not fetched a later entry for this long."""


class _Position(NamedTuple):
    slot: int
    """The replica has all entries through this slot."""
    reached_at: float


class CatchingUp:
    """Keeps the log for each replica that is catching up, for as long as it makes progress and the disk has room."""

    def __init__(self, clock: Clock, has_room: Callable[[], bool]) -> None:
        self._clock = clock
        self._has_room = has_room
        self._positions: dict[ReplicaId, _Position] = {}

    def on_fetch(self, replica: ReplicaId, first: int, *, is_complete: bool) -> None:
        """Record that a replica was sent entries from `first` on. `is_complete` means that none is left."""
        known = self._positions.get(replica)
        if is_complete:
            self._positions.pop(replica, None)
        elif known is None or known.slot != first - 1:  # A repeated fetch is no progress.
            self._positions[replica] = _Position(first - 1, self._clock.now())

    @property
    def needed_from(self) -> int | None:
        """The slot after which the log must be kept, or None."""
        since = self._clock.now() - PROGRESS_S
        slots = [position.slot for position in self._positions.values() if position.reached_at > since]
        return min(slots) if slots and self._has_room() else None
