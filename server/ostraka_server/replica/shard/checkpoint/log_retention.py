"""Decides how much of a group's Paxos log is truncated once its store is durable."""

from collections.abc import Callable
from math import inf
from random import Random
from typing import Protocol

JITTER = 0.2
"""The largest share by which the log is truncated before it reaches a limit."""


class Held(Protocol):
    """The size of one group's entries in the log."""

    @property
    def entries(self) -> int: ...
    @property
    def bytes(self) -> int: ...


class HoldingLog(Protocol):
    """Reports how much of a group's Paxos log is kept on disk. Its methods are safe to call during a sync."""

    def held(self, group: int) -> Held: ...
    def base(self, group: int) -> int: ...


class Retention:
    """Limits the log that a group keeps for lagging replicas. A replica that lags further needs a snapshot.

    When the log exceeds a limit, it is truncated to half of that limit, so truncations are infrequent.
    With a random source, that happens a little earlier, so that the replicas of a shard do not truncate together.
    """

    def __init__(
        self,
        group: int,
        log: HoldingLog,
        *,
        entries_max: int,
        bytes_max: int,
        needed_from: Callable[[], int | None],
        truncate: Callable[[int, int], None],
        random: Random | None = None,
    ) -> None:
        """Create the policy for how much log a group keeps for lagging replicas.

        `needed_from` returns the slot after which a snapshot's receiver needs the entries, or None.
        """
        self._group = group
        self._log = log
        self._entries_max = entries_max
        self._bytes_max = bytes_max
        self._needed_from = needed_from
        self._truncate = truncate
        self._random = random
        self._start_share = self._draw_start_share()
        """The share of a limit at which the next truncation is due."""
        self.bytes_allowed = inf
        """A further limit on the size of the log, which applies while the disk is low or full."""
        self.overdue_slot = 0
        """The entries through this slot keep the node's log above its total size, and are not retained."""

    @property
    def surplus(self) -> int:
        """How many of the oldest log entries to truncate to reach half the retention limits, or 0 if within them.

        The estimate assumes that all entries have the same size. Overdue entries always count.
        """
        held = self._log.held(self._group)
        bytes_max = min(self._bytes_max, self.bytes_allowed)
        fitting_share = min(self._entries_max / max(1, held.entries), bytes_max / max(1, held.bytes))
        kept_entries = held.entries if fitting_share * self._start_share >= 1 else int(held.entries * fitting_share / 2)
        overdue_entries = self.overdue_slot - self._log.base(self._group)
        return max(held.entries - kept_entries, overdue_entries)

    def truncate_behind(self, durable: int) -> None:
        """Truncate the log entries that exceed the limits, but not beyond `durable`, the store's last durable slot."""
        base = min(self._log.base(self._group) + self.surplus, durable)
        needed_from = self._needed_from()
        if needed_from is not None:
            base = min(base, needed_from)
        if base > self._log.base(self._group):
            self._truncate(self._group, base)
            self._start_share = self._draw_start_share()

    def _draw_start_share(self) -> float:
        return 1.0 if self._random is None else 1 - JITTER * self._random.random()
