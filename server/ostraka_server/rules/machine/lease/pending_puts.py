"""The puts of a running transaction that will attach their keys to leases."""

from collections.abc import Iterator
from typing import Final

from ostraka.v1.kv_pb2 import PutRequest
from ostraka_server.rules.machine.lease.leases import Lease
from ostraka_server.rules.machine.mvcc.deleting import key_units


class PendingPuts:
    """Lists buffered puts with their leases, and keeps totals so that checking a further put takes constant time.

    The keys of a lease must not change between `add` and `added_units`.
    """

    __slots__ = ("_puts", "_units")

    def __init__(self) -> None:
        self._puts: list[tuple[PutRequest, Lease]] = []
        self._units: dict[Lease, int] = {}

    def __iter__(self) -> Iterator[tuple[PutRequest, Lease]]:
        return iter(self._puts)

    def __len__(self) -> int:
        return len(self._puts)

    def add(self, put: PutRequest, lease: Lease) -> None:
        """Record that the commit will attach the key of `put` to `lease`."""
        self._puts.append((put, lease))
        if put.key not in lease.keys:
            self._units[lease] = self.added_units(lease) + key_units(put.key)

    def added_units(self, lease: Lease) -> int:
        """Return the amount by which these puts will raise `lease.units`."""
        return self._units.get(lease, 0)


NO_PENDING_PUTS: Final = PendingPuts()
"""The pending puts outside a transaction. Nothing may be added to it."""
