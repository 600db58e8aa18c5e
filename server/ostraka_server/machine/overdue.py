"""Leases that have run out, and last only since transactions count on them.

No answer of the machine depends on this, and a restart forgets it. The leader keeps new claims off what would end with
them: or claims that overlap would keep a lease for ever.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ostraka_server.machine.claims import Claims, Span
from ostraka_server.machine.leases import Lease, Leases


class Overdue:
    """One shard's."""

    def __init__(self, leases: Leases) -> None:
        self._leases = leases
        self._claims = Claims()
        self._postponed: dict[int, tuple[int, Sequence[Span]]] = {}
        """By lease: until when, and what ends with it."""

    def add(self, lease: Lease, goes_with: Sequence[Span]) -> None:
        """Its end was just postponed."""
        self._forget(lease.id)
        self._postponed[lease.id] = lease.deadline_ms, goes_with
        self._claims.add(lease.id.to_bytes(8), goes_with)

    def look(self) -> None:
        """Forget those that have ended, or were renewed."""
        for each, (deadline_ms, _) in list(self._postponed.items()):
            lease = self._leases.get(each)
            if lease is None or lease.deadline_ms != deadline_ms:
                self._forget(each)

    def stand_against(self, wanted: Iterable[Span]) -> bool:
        """Whether claims of these would postpone one of them again."""
        self.look()
        return self._claims.stand_against(wanted)

    def __bool__(self) -> bool:
        return bool(self._postponed)

    def _forget(self, lease: int) -> None:
        if lease in self._postponed:
            self._claims.remove(lease.to_bytes(8), self._postponed.pop(lease)[1])
