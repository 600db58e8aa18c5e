"""Counts the conflicts and waits of transactions in one shard, and finds its most contended keys."""

from collections import Counter

from ostraka_server.base.metrics.histogram import seconds

WINDOW_S = 30.0
"""The contended keys are counted in windows of this length. A report covers the current and the previous window."""

COUNTED_KEYS_MAX = 256
"""The number of keys that a window counts. A key that has more than one in this many conflicts is always among them."""


class Contention:
    """The statistics of contention in one shard, while this replica is its leader."""

    def __init__(self) -> None:
        self.conflicts = Counter(changed=0, reserved=0)
        """The commits that failed: because a key had changed, or because another transaction had reserved it."""
        self.waits = seconds()
        """The seconds from requesting a reservation to its response."""
        self.expired = 0
        """The reservations that ended because their client did not renew them."""
        self.denied = 0
        """The requests that reserved nothing because of the limits on memory."""
        self._window = 0
        self._current = Counter[bytes]()
        self._previous = Counter[bytes]()

    def count_key(self, key: bytes, now: float) -> None:
        """Count a conflict on a key, or a wait for it."""
        self._advance(now)
        self._current[key] += 1
        if len(self._current) > COUNTED_KEYS_MAX:  # This is the algorithm of Misra and Gries (1982).
            self._current = Counter({counted: count - 1 for counted, count in self._current.items() if count > 1})

    def keys(self, now: float) -> Counter[bytes]:
        """Return the recently contended keys, each with a lower bound on its number of conflicts and waits."""
        self._advance(now)
        return self._current + self._previous

    def _advance(self, now: float) -> None:
        window = int(now // WINDOW_S)
        if window != self._window:
            self._previous = self._current if window == self._window + 1 else Counter()
            self._current = Counter()
            self._window = window
