"""Leases that have run out, and last only since transactions count on them.

No answer of the machine depends on this, and a restart forgets it. The leader keeps new claims off what would end with
them: or claims that overlap would keep a lease for ever.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from ostraka_server.machine.claims import Claims, Span
from ostraka_server.machine.leases import Lease, Leases


class Overdue:
    """One shard's."""

    def __init__(self, leases: Leases, goes_with: Callable[[Lease], Iterable[Span]]) -> None:
        """`goes_with`: all that ends with a lease."""
        self._leases = leases
        self._goes_with = goes_with
        self._until: dict[int, int] = {}
        """By lease, the deadline that it was given."""
        self._claims = Claims()
        self._claimed: dict[int, Sequence[Span]] = {}
        self._sizes: dict[int, int] = {}
        """These are made when asked for, and again when a lease's size has changed: it may have 20,000 keys."""

    def __bool__(self) -> bool:
        return bool(self._until)

    def add(self, lease: Lease) -> None:
        """Its end was just postponed."""
        self._until[lease.id] = lease.deadline_ms

    def prune(self) -> list[Lease]:
        """Forget those that have ended, or were renewed; the others."""
        left = []
        for each, deadline_ms in list(self._until.items()):
            lease = self._leases.get(each)
            if lease is not None and lease.deadline_ms == deadline_ms:
                left.append(lease)
            else:
                del self._until[each]
                self._unclaim(each)
        return left

    def stand_against(self, wanted: Iterable[Span]) -> bool:
        """Whether claims of these would postpone one of them again."""
        for lease in self.prune():
            if self._sizes.get(lease.id) != lease.size:
                self._unclaim(lease.id)
                self._claimed[lease.id], self._sizes[lease.id] = list(self._goes_with(lease)), lease.size
                self._claims.add(lease.id.to_bytes(8), self._claimed[lease.id])
        return self._claims.stand_against(wanted)

    def _unclaim(self, lease: int) -> None:
        self._sizes.pop(lease, None)
        self._claims.remove(lease.to_bytes(8), self._claimed.pop(lease, ()))
