"""What a holder knows of a lease: until when it is believed, and when it is due. Nothing here awaits or reads a clock.

Rule 1. A lease is believed until its last successful renewal was *sent* plus its time to live, less a margin for clocks
that run apart. So it is reported lost before the servers can give to another what hung on it.
Rule 2. A new time to live may be shorter, and may take effect at any moment from when it is sent. So no more than that
is believed, of any renewal, until its call is answered; or, where that was given up, a later write about the lease.
Rule 3. The answer to a renewal that was sent before that moment tells nothing, unless the lease has ended.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from math import inf
from typing import Final

RENEWED_AT: Final = 1 / 3
"""Of a lease's time to live: two more tries fit in before it runs out."""
DRIFT: Final = 0.01
"""Of the time to live: so much faster than this process's clock may a node's run."""


@dataclass(slots=True, eq=False)
class NewTtl:
    """A time to live that was asked for, and may yet take effect."""

    seconds: float
    is_given_up: bool = False


@dataclass(slots=True, eq=False, repr=False)
class Held:
    """A lease as its holder knows it."""

    id: int
    key: bytes
    """A key in the shard that has this copy."""
    ttl: float
    whole: Held | None = None
    """The primary copy, or None if this is the primary."""
    parts: list[Held] = field(default_factory=list)
    """For a primary: the copies in other shards."""
    guesses: dict[Held, None] = field(default_factory=dict)
    """For a primary that is being renewed: the copies that may exist (rule 6 of `keepalive.py`)."""
    shards: tuple[int, frozenset[int]] | None = None
    """For a primary: a value of `Router.layout_changes`, and the shards of all copies in that layout."""
    group_size: int = 0
    """The maximum number of leases in this copy's next renewal (rule 7 of `keepalive.py`), or 0 for no maximum."""
    on_lost: Callable[[], object] = lambda: None
    in_use: Callable[[], bool] = lambda: True
    """Returns whether the program can still release the lease."""
    holder: object = None
    """The record of the acquisition, which must stay alive while the lease is renewed."""
    is_lost: bool = False
    is_sure: bool = True
    """False for a secondary copy until its shard has confirmed that it exists."""
    renewed_at: float = 0.0
    believed_until: float = 0.0
    due_at: float = 0.0
    """The time of the next renewal."""
    new_ttls: tuple[NewTtl, ...] = ()
    settled_at: float = -inf
    """The last time at which a pending TTL was known to be settled."""

    def copies(self) -> tuple[Held, ...]:
        """Return this copy and its secondary copies."""
        return self, *self.parts

    @property
    def name(self) -> Name:
        """What it is known by here."""
        return self.id, self.key

    @property
    def is_guess(self) -> bool:
        """Whether it is one of the guesses of its whole."""
        return self.whole is not None and self in self.whole.guesses

    def is_believed(self, now: float) -> bool:
        """Whether it lives, as far as this side can tell."""
        if self.parts and min(part.believed_until for part in self.parts) <= now:
            return False
        return not self.is_lost and self.believed_until > now

    def renewed(self, sent_at: float, left: float, *, added: bool = False) -> None:
        """The servers said, to what was sent then, that so many seconds were left. Time that was `added` may be
        little, so it does not put off the next renewal."""
        if left and sent_at < self.settled_at:
            return
        for new in self.new_ttls:
            left = min(left, new.seconds)
        self.is_sure, self.renewed_at = True, sent_at
        self.believed_until = sent_at + left * (1 - DRIFT)
        due_at = sent_at + min(self.ttl, left) * RENEWED_AT
        self.due_at = min(self.due_at, due_at) if added else due_at

    def expect(self, new: NewTtl, now: float) -> None:
        """A new time to live is about to be sent (rule 2)."""
        self.new_ttls += (new,)
        self.believed_until = min(self.believed_until, now + new.seconds * (1 - DRIFT))
        self.due_at = min(self.due_at, now + new.seconds * RENEWED_AT)

    def answered(self, sent_at: float, left: float, over: Collection[NewTtl], now: float, *, added: bool) -> None:
        """As `renewed`, of a write after which those that are `over` cannot take effect any more."""
        self.new_ttls = tuple(new for new in self.new_ttls if new not in over)
        self.renewed(sent_at, left, added=added)
        if over:
            self.settled_at = now


Name = tuple[int, bytes]
"""A lease, and the key that says in which shard."""
