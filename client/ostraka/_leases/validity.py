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

from collections.abc import Collection
from dataclasses import dataclass
from math import inf
from typing import Final

RENEW_AFTER_SHARE: Final = 1 / 3
"""The fraction of its TTL after which a lease is renewed. This leaves time for two more attempts."""
DRIFT: Final = 0.01
"""The fraction by which a node's clock may run faster than this process's clock."""


@dataclass(slots=True, eq=False)
class PendingTtl:
    """A new TTL for a lease that has been requested and may still take effect."""

    seconds: float
    is_abandoned: bool = False


@dataclass(slots=True, eq=False)
class Validity:
    """The time until which one copy of a lease is certain to be alive, and the time of its next renewal."""

    renewed_at: float = 0.0
    """The time at which the latest successful grant or renewal was sent, or 0 if this client has made none."""
    until: float = 0.0
    """The time until which the holder may rely on the copy."""
    due_at: float = 0.0
    """The time at which the lease is next due for renewal."""
    pending_ttls: tuple[PendingTtl, ...] = ()
    settled_at: float = -inf
    """The last time at which the client learned that a pending change of the lease's TTL can no longer take effect."""

    def record_renewal(self, sent_at: float, remaining_s: float, ttl: float, *, added: bool = False) -> None:
        """Record a successful renewal, which was sent at `sent_at` and left the lease with `remaining_s` seconds.

        If the request only `added` time, which may be very little, the next renewal is not postponed.
        """
        is_alive = remaining_s != 0  # The end of a lease is final, so even an outdated response can report it.

        # A shorter TTL may have taken effect after this renewal, or may still do so (rules 2 and 3).
        if is_alive and sent_at < self.settled_at:
            return
        for pending in self.pending_ttls:
            remaining_s = min(remaining_s, pending.seconds)

        # Counting from the time of sending, the holder notices a loss before the cluster can pass its lock on.
        until = sent_at + remaining_s * (1 - DRIFT)
        if is_alive and sent_at < self.renewed_at:  # The response to a later renewal has overtaken this one (rule 4).
            self.until = max(self.until, until)
            return

        self.renewed_at = sent_at
        self.until = until
        due_at = sent_at + min(ttl, remaining_s) * RENEW_AFTER_SHARE
        self.due_at = min(self.due_at, due_at) if added else due_at

    def expect_ttl(self, new: PendingTtl, now: float) -> None:
        """Record that a request to change the lease's TTL is about to be sent, which may shorten the lease."""
        self.pending_ttls += (new,)
        self.until = min(self.until, now + new.seconds * (1 - DRIFT))
        self.due_at = min(self.due_at, now + new.seconds * RENEW_AFTER_SHARE)

    def record_write(
        self,
        sent_at: float,
        remaining_s: float,
        ttl: float,
        settled: Collection[PendingTtl],
        now: float,
        *,
        added: bool,
    ) -> None:
        """Record that a lease request, which was sent at `sent_at`, left the lease with `remaining_s` seconds.

        After this write, the pending TTL changes in `settled` can no longer take effect.
        """
        self.pending_ttls = tuple(pending for pending in self.pending_ttls if pending not in settled)
        self.record_renewal(sent_at, remaining_s, ttl, added=added)
        if settled:
            self.settled_at = now
