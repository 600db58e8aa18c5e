"""Chooses when a shard's next flush starts and how fast it runs, from what the last one has cost.

A small flush delays requests least: it holds the GIL briefly, and leaves the disk little to write before the log's next
sync. A large one costs less for each row, because a hot key and a page of the index are written only once.

Rule 1: A flush is as small as `BYTES_MIN`, unless one of the next two rules needs more.
Rule 2: It is at least as large as the pages of the index that the last flush has rewritten.
Rule 3: It grows, up to `BYTES_MAX`, until the work for its rows takes `CHEAP_SHARE` of a core, and shrinks again when
the load falls. The time for the bytes of large values does not count, because a larger flush would not save it.
Rule 4: Every limit varies at random, so that the replicas of a shard, and the shards of a node, do not flush together.
"""

from random import Random
from typing import Final, NamedTuple

from ostraka_server.base.runner import Pace
from ostraka_server.replica.shard.budgets import UNFLUSHED_BYTES_MAX
from ostraka_server.rules.machine.mvcc.overlay import PAST_OVERHEAD_BYTES, ROW_OVERHEAD_BYTES

BYTES_MIN: Final = 2 << 20
BYTES_MAX: Final = UNFLUSHED_BYTES_MAX // 2
"""The memory of the changes that start a flush. At the maximum, the memory budget would start it anyway."""

CHEAP_SHARE: Final = 0.03
"""At a higher share, the CPU time of small flushes would delay requests more than their shorter pauses save."""

FACTOR_MIN: Final = 0.5
FACTOR_MAX: Final = 4
"""How much one flush changes the size of the next. It shrinks more slowly, because a burst of writes often resumes."""

PACED_SHARE_MIN: Final = 0.1
PACED_SHARE_MAX: Final = 0.5
"""The share of a core at which a flush runs. Between these limits, it is twice the share that flushes need."""

PAUSES_SHARE_MAX: Final = 0.4
"""The share of the flush interval for which a flush may pause."""

PACED_ENTRIES_FACTOR: Final = 1.25
"""A flush stops pausing when the unflushed entries exceed the most that start a flush by this factor."""

JITTER: Final = 0.3
"""The largest share by which a limit is lowered."""


class FlushCost(NamedTuple):
    """The size and the CPU time of one flush."""

    size_bytes: int
    """The memory of its changes."""
    rows: int
    old_versions: int
    index_bytes: int
    """The size of the pages of the key index that it has rewritten."""
    cpu_s: float
    period_s: float
    """The time in which its changes were applied."""


class FlushPolicy:
    """The limits of one shard's next flush, which starts at the first of them."""

    def __init__(self, interval_s: float, entries_max: int, random: Random | None) -> None:
        """Create a policy whose limits never exceed `interval_s` and `entries_max`. Without `random`, none varies."""
        self._interval_s = interval_s
        self._entries_max = entries_max
        self._random = random
        self._paced_share = PACED_SHARE_MIN
        self._bytes_for_load: float = BYTES_MIN
        self.unpaced_entries = PACED_ENTRIES_FACTOR * entries_max
        """The number of unflushed entries at which a flush must run at full speed."""
        self._set_limits(BYTES_MIN)

    def pace(self) -> Pace:
        """Return the pace for a flush that nothing waits for."""
        return Pace(PAUSES_SHARE_MAX * self._interval_s, self._paced_share)

    def record(self, cost: FlushCost) -> None:
        """Choose the limits and the pace of the next flush."""
        core_share = min(1.0, cost.cpu_s / cost.period_s) if cost.period_s > 0 else 0.0
        self._paced_share = min(max(PACED_SHARE_MIN, 2 * core_share), PACED_SHARE_MAX)

        # The fixed part of each row's memory stands for the work that does not depend on the size of its value.
        fixed_bytes = cost.rows * ROW_OVERHEAD_BYTES + cost.old_versions * PAST_OVERHEAD_BYTES
        rows_share = core_share * min(1.0, fixed_bytes / max(1, cost.size_bytes))

        # The cost of a row falls about with the square root of the size of its flush.
        factor = min(max(FACTOR_MIN, (rows_share / CHEAP_SHARE) ** 2), FACTOR_MAX)
        self._bytes_for_load = min(max(BYTES_MIN, factor * self._bytes_for_load), BYTES_MAX)
        self._set_limits(max(self._bytes_for_load, cost.index_bytes))

    def _set_limits(self, size_bytes: float) -> None:
        share = 1.0 if self._random is None else 1 - JITTER * self._random.random()
        self.start_bytes = share * size_bytes
        self.start_entries = share * self._entries_max
        self.delay_s = share * self._interval_s
