"""How much is asked of a shard: writes and reads a second, on average over some seconds."""

from __future__ import annotations

from math import exp

MEMORY_S = 10.0
"""What was so long ago counts for a third of what is now."""


STEP_S = 0.5
"""Who looks more often learns nothing new."""


class Load:
    """Of one replica."""

    def __init__(self, now: float) -> None:
        self.writes_per_s = self.reads_per_s = 0.0
        """Changes of keys that were applied here, and keys that were read here."""
        self._measured_at = now
        self._before: tuple[int, int] | None = None
        """What there was by then: at first, who knows since when."""
        self._has_rates = False

    def measure(self, writes: int, reads: int, now: float) -> None:
        """So many there were by now, in all."""
        elapsed, before = now - self._measured_at, self._before
        if before is not None and elapsed < STEP_S:
            return
        self._measured_at, self._before = now, (writes, reads)
        if before is not None:
            kept = exp(-elapsed / MEMORY_S) if self._has_rates else 0.0  # at first there is nothing to remember
            self.writes_per_s = kept * self.writes_per_s + (1 - kept) * max(0, writes - before[0]) / elapsed
            self.reads_per_s = kept * self.reads_per_s + (1 - kept) * max(0, reads - before[1]) / elapsed
            self._has_rates = True
