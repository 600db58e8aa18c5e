"""Computes until when a holder may rely on a lease, and when its renewal is due. This module does no I/O.

1. A lease is valid until the time at which its last successful renewal was *sent*, plus its TTL, minus a margin for
   clock drift. It is therefore reported lost before the cluster can give its lock to another client.
2. A new TTL may be shorter than the old one, and can take effect at any time after it was sent. It limits the validity
   of every renewal until it is settled: until its own response arrives or, if it was abandoned, that of a later write
   to the lease.
3. The response to a renewal that was sent before a TTL was settled is ignored, unless it says that the lease has ended.
4. A late response never shortens the validity that a later renewal has established.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

RENEW_AFTER_SHARE: Final = 1 / 3
"""The fraction of its TTL after which a lease is renewed. This leaves time for two more attempts."""
USABLE_SHARE_MIN: Final = 0.5
"""A new lease, lock or claim is renewed before use if less than this fraction of its TTL is known to remain."""
DRIFT: Final = 0.01
"""The fraction by which a node's clock may run faster than this process's clock."""


class CachedShards(NamedTuple):
    """The shards that have a copy of a lease. They are valid while `Router.layout_changes` has the recorded value."""

    layout_changes: int
    numbers: frozenset[int]


@dataclass(slots=True, eq=False)
class PendingTtl:
    """A new TTL for a lease that has been requested and may still take effect."""

    seconds: float
    is_abandoned: bool = False


@dataclass(slots=True, eq=False, repr=False)
class HeldLease:
    """A client's record of one of its leases in one shard: how long it is valid, and when to renew it.

    A lease has a copy in each shard that contains its keys. The primary copy represents the whole lease, and lists the
    secondary copies.
    """

    id: int
    key: bytes
    """Any key in the shard in which this record tracks the lease. Renewals are routed by this key."""
    ttl: float
    primary: HeldLease | None = None
    """The record of the same lease in its first shard, or None if this record is that primary one."""
    secondaries: list[HeldLease] = field(default_factory=list)
    """The records of the same lease in other shards. Only the record of the lease's first shard has any."""
    presumed_copies: dict[HeldLease, None] = field(default_factory=dict)
    """The records of the same lease in shards that are only presumed to have it, because they resulted from a split."""
    shards: CachedShards | None = None
    group_size: int = 0
    """The maximum number of leases in the batch that next renews this lease, or 0 for the default maximum."""
    on_lost: Callable[[], object] = lambda: None
    in_use: Callable[[], bool] = lambda: True
    """Returns whether the program can still release the lease."""
    holder: object = None
    """The record of the call that took the lock or lease. This reference keeps it alive during renewals."""
    keeper: object = None
    """The `LeaseKeeper` that has last renewed or watched the lease."""
    is_lost: bool = False
    is_confirmed: bool = True
    """Whether the shard is known to have the lease.

    For an additional shard, it is False until that shard confirms it.
    """
    renewed_at: float = 0.0
    """The time at which the latest successful grant or renewal was sent, or 0 if this client has made none."""
    valid_until: float = 0.0
    due_at: float = 0.0
    """The time at which the lease is next due for renewal."""
    pending_ttls: tuple[PendingTtl, ...] = ()
    settled_at: float = -inf
    """The last time at which the client learned that a pending change of the lease's TTL can no longer take effect."""

    def copies(self) -> tuple[HeldLease, ...]:
        """Return this record of a lease together with the records of the same lease in other shards."""
        return self, *self.secondaries

    @property
    def name(self) -> Name:
        """The lease's id and a key in its shard, which together identify this record within the client."""
        return self.id, self.key

    @property
    def is_presumed(self) -> bool:
        """Whether a shard is only presumed to have a copy of the lease, because the shard resulted from a split."""
        return self.primary is not None and self in self.primary.presumed_copies

    def is_valid(self, now: float) -> bool:
        """Return whether the lease is certain to be alive at the time `now`, on its own shard and on all others.

        A lease has a copy on each shard that contains its keys, and each copy expires independently.
        """
        if self.secondaries and min(part.valid_until for part in self.secondaries) <= now:
            return False
        return not self.is_lost and self.valid_until > now

    def needs_renewal_before_use(self, now: float) -> bool:
        """Return whether little of a new lease's TTL is known to remain, because its grant was slow."""
        return not self.is_valid(now + self.ttl * USABLE_SHARE_MIN)

    def renewed(self, sent_at: float, remaining_s: float, *, added: bool = False) -> None:
        """Record a successful renewal, which was sent at `sent_at` and left the lease with `remaining_s` seconds.

        If the request only `added` time, which may be very little, the next renewal is not postponed.
        """
        is_alive = remaining_s != 0  # The end of a lease is final, so even an outdated response can report it.

        # A shorter TTL may have taken effect after this renewal, or may still do so.
        if is_alive and sent_at < self.settled_at:
            return
        for pending in self.pending_ttls:
            remaining_s = min(remaining_s, pending.seconds)

        self.is_confirmed = True
        # Counting from the time of sending, the holder notices a loss before the cluster can pass its lock on.
        valid_until = sent_at + remaining_s * (1 - DRIFT)
        if is_alive and sent_at < self.renewed_at:  # The response to a later renewal has overtaken this one.
            self.valid_until = max(self.valid_until, valid_until)
            return

        self.renewed_at = sent_at
        self.valid_until = valid_until
        due_at = sent_at + min(self.ttl, remaining_s) * RENEW_AFTER_SHARE
        self.due_at = min(self.due_at, due_at) if added else due_at

    def expect(self, new: PendingTtl, now: float) -> None:
        """Record that a request to change the lease's TTL is about to be sent, which may shorten the lease."""
        self.pending_ttls += (new,)
        self.valid_until = min(self.valid_until, now + new.seconds * (1 - DRIFT))
        self.due_at = min(self.due_at, now + new.seconds * RENEW_AFTER_SHARE)

    def record_write(
        self, sent_at: float, remaining_s: float, settled: Collection[PendingTtl], now: float, *, added: bool
    ) -> None:
        """Record that a lease request, which was sent at `sent_at`, left the lease with `remaining_s` seconds.

        After this write, the pending TTL changes in `settled` can no longer take effect.
        """
        self.pending_ttls = tuple(pending for pending in self.pending_ttls if pending not in settled)
        self.renewed(sent_at, remaining_s, added=added)
        if settled:
            self.settled_at = now


Name = tuple[int, bytes]
"""Identifies a lease in one shard, by the lease's id and a key in that shard."""
