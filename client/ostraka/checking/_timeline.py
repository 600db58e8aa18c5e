"""The calls and returns of operations that are not linearized yet, as a doubly linked list in time order.

Removing and restoring an operation take constant time.
"""

from collections.abc import Sequence
from itertools import pairwise

# A call sorts before a return at the same time, so that the two operations count as concurrent.
_CALL = 0
_RETURN = 1


class Timeline:
    """A time-ordered linked list of the calls and returns of n operations that remain to be linearized.

    Operations are numbered from 0 in call order.

    Entry 0 is both head and tail. Entries 1 to n are the calls, and entries n+1 to 2n are the corresponding returns.
    """

    def __init__(self, calls: Sequence[float], returns: Sequence[float]) -> None:
        n = len(calls)
        self._n = n

        # An event is (time, kind, entry).
        events = [(time, _CALL, 1 + i) for i, time in enumerate(calls)]
        events += [(time, _RETURN, 1 + n + i) for i, time in enumerate(returns)]
        in_time_order = [entry for _, _, entry in sorted(events)]

        self._next = [0] * (2 * n + 1)
        self._previous = [0] * (2 * n + 1)
        for left, right in pairwise([0, *in_time_order, 0]):
            self._next[left] = right
            self._previous[right] = left

    def __bool__(self) -> bool:
        """Return whether any operation remains."""
        return self._next[0] != 0

    def first(self) -> int:
        """Return the number of the remaining operation that started first, or the total count if none remains."""
        return self._next[0] - 1 if self else self._n

    def window(self) -> tuple[list[int], int]:
        """Return the remaining operations that can be linearized next, and the one among them that returns first.

        An operation can be next if it started before any remaining operation returned.

        The timeline must not be empty.
        """
        calls = []
        entry = self._next[0]
        while entry <= self._n:
            calls.append(entry - 1)
            entry = self._next[entry]
        return calls, entry - self._n - 1

    def remove(self, operation: int) -> None:
        """Remove the call and return events of `operation` from the timeline, because it has been linearized."""
        for entry in (1 + operation, 1 + self._n + operation):
            left, right = self._previous[entry], self._next[entry]
            self._next[left] = right
            self._previous[right] = left

    def restore(self, operation: int) -> None:
        """Put `operation`, which must be the most recently removed one, back into the timeline when backtracking."""
        # A removed entry keeps its own links, which are valid again if the removals are undone in reverse order.
        for entry in (1 + self._n + operation, 1 + operation):
            self._next[self._previous[entry]] = entry
            self._previous[self._next[entry]] = entry
