"""What a holder knows of a lease: until when it is believed, and when it is due. Nothing here awaits or reads a clock.

Rule 1. A lease is believed until its last successful renewal was *sent* plus its time to live, less a margin for clocks
that run apart. So it is reported lost before the servers can give to another what hung on it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

RENEWED_AT: Final = 1 / 3
"""Of a lease's time to live: two more tries fit in before it runs out."""
DRIFT: Final = 0.01
"""Of the time to live: so much faster than this process's clock may a node's run."""


class Held:
    """A lease as its holder knows it."""

    __slots__ = (
        "believed_until",
        "due_at",
        "guesses",
        "id",
        "in_use",
        "is_lost",
        "is_sure",
        "key",
        "on_lost",
        "parts",
        "renewed_at",
        "shards",
        "ttl",
        "whole",
    )

    def __init__(
        self, lease: int, key: bytes, ttl: float, on_lost: Callable[[], object], whole: Held | None = None
    ) -> None:
        """`whole`: where this stands for what another shard has of a lease."""
        self.whole = whole
        self.parts: list[Held] = []
        """What other shards have of it."""
        self.shards: tuple[int, frozenset[int]] | None = None
        """Of this and its parts, as of so many changes of the layout."""
        self.guesses: dict[Held, None] = {}
        """What may come to be parts (rule 6 of `_lease_keeper.py`), while it is kept."""
        self.id = lease
        self.key = key
        """Of the shard that has it."""
        self.ttl = ttl
        self.on_lost = on_lost
        self.in_use: Callable[[], bool] = lambda: True
        self.is_lost = False
        self.is_sure = whole is None
        """Whether its shard has ever known it."""
        self.renewed_at = self.believed_until = 0.0
        self.due_at = 0.0
        """When it is to be renewed."""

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
        self.is_sure, self.renewed_at = True, sent_at
        self.believed_until = sent_at + left * (1 - DRIFT)
        due_at = sent_at + min(self.ttl, left) * RENEWED_AT
        self.due_at = min(self.due_at, due_at) if added else due_at


Name = tuple[int, bytes]
"""A lease, and the key that says in which shard."""
