"""How much of what groups have applied may be in memory alone. All groups of a node share it."""

from __future__ import annotations

from collections.abc import Callable, Iterable

UNFLUSHED_BYTES_MAX = 64 << 20
"""With this much, groups that have more than their part of it apply nothing until their stores have caught up. So it is
never twice as much."""


class Unflushed:
    """Of one node."""

    def __init__(self, groups: Callable[[], int] = int, sizes: Callable[[], Iterable[int]] = tuple) -> None:
        """`groups`: how many there are. `sizes`: what each has in memory alone, in bytes."""
        self._groups = groups
        self._sizes = sizes

    def is_full(self, own: int) -> bool:
        """Whether a group that has this much itself is to wait."""
        return self._exceeds(own, UNFLUSHED_BYTES_MAX)

    def is_urgent(self, own: int) -> bool:
        """Whether its store had better catch up now. From half of the memory on the largest group's does: one large
        flush costs less than many small ones. That group may be at rest, so from three quarters on so does that of
        every group with its part of them."""
        if not self._exceeds(own, UNFLUSHED_BYTES_MAX // 2):
            return False
        return own >= max(self._sizes(), default=0) or self._exceeds(own, UNFLUSHED_BYTES_MAX * 3 // 4)

    def _exceeds(self, own: int, bytes_max: int) -> bool:
        if own >= bytes_max:
            return True
        return own * self._groups() >= bytes_max and sum(self._sizes()) >= bytes_max


ALONE = Unflushed()
