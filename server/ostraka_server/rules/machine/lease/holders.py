"""Finds the expired leases for whose end other clients wait, so that they can overtake a mass expiry.

A lease is a *holder* if it has a lock, the claim of a job, or a key of etcd's locks and elections. Each contender of a
semaphore, a read-write lock or a barrier has a lock. This definition is part of the entry format.
"""

from collections.abc import Callable

from sortedcontainers import SortedList

_QUEUES = b"_recipes/queue/"
_CLAIM = b"/claim"


def marks_holder(key: bytes, lease_id: int) -> bool:
    """Return whether a key makes its lease a holder. etcd's recipes end their keys with the signed id of the lease."""
    if key.startswith(_QUEUES):
        return key.endswith(_CLAIM)
    signed_id = lease_id - (1 << 64) if lease_id >= 1 << 63 else lease_id
    return key.endswith(b"/%x" % signed_id)


class Holders:
    """Orders the holders of one shard by their deadlines, and then by their ids.

    A lease may be filed under a deadline from before its renewal, or may have ceased to be a holder. `due` corrects
    both, so its result depends only on the leases, and is the same on a replica that has just loaded them.
    """

    def __init__(self) -> None:
        self._filed_ms: dict[int, int] = {}
        """The deadline under which each holder is filed, by its id."""
        self._order = SortedList()
        """The same holders as pairs of that deadline and the id."""

    def file(self, lease_id: int, deadline_ms: int) -> None:
        """Record that a lease has become a holder, or that the deadline of a holder has changed."""
        # A later deadline is ignored, which keeps renewals cheap. `due` corrects it when the filed one has passed.
        if lease_id not in self._filed_ms or deadline_ms < self._filed_ms[lease_id]:
            self.discard(lease_id)
            self._filed_ms[lease_id] = deadline_ms
            self._order.add((deadline_ms, lease_id))

    def discard(self, lease_id: int) -> None:
        """Forget a lease if it is filed."""
        filed_ms = self._filed_ms.pop(lease_id, None)
        if filed_ms is not None:
            self._order.remove((filed_ms, lease_id))

    def due(self, time_ms: int, deadline_of: Callable[[int], int | None]) -> int | None:
        """Return the id of the first expired holder, or None.

        `deadline_of` returns the current deadline of a lease, or None if the lease is no longer a holder.
        """
        while self._order:
            filed_ms, lease_id = self._order[0]
            if filed_ms > time_ms:
                break
            deadline_ms = deadline_of(lease_id)
            if deadline_ms == filed_ms:
                return int(lease_id)

            # The lease was renewed, or is no longer a holder.
            self.discard(lease_id)
            if deadline_ms is not None:
                self.file(lease_id, deadline_ms)
        return None
