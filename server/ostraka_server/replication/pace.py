"""The time that a turn has for applying. All groups of a node share it: one delete over many shards is a long entry in
each, and all of them in a row would keep the node from its heartbeats.

Rule 1: no entry is begun once the turn has applied for `APPLY_S`.
Rule 2: groups that had to wait go on first in the next turns, in the order in which they were stopped.
"""

from __future__ import annotations

from collections.abc import Callable

APPLY_S = 0.05


class Pace:
    """One driver's."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.now = now
        self._spent_s = 0.0
        self._stopped: dict[Callable[[], None], None] = {}

    def spend(self, since: float) -> None:
        """An entry was applied."""
        self._spent_s += self.now() - since

    def stops(self, go_on: Callable[[], None]) -> bool:
        """Whether the next entry has to wait; `go_on` is called then, in a later turn."""
        if self._spent_s < APPLY_S:
            return False
        self._stopped[go_on] = None
        return True

    def go_on(self) -> None:
        """There is time again: a turn has sent what others wait for."""
        self._spent_s = 0.0
        while self._stopped and self._spent_s < APPLY_S:
            go_on = next(iter(self._stopped))
            del self._stopped[go_on]
            go_on()
