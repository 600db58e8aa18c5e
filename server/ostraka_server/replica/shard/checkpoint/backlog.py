"""The policy that sizes a store's upkeep by its backlog, and limits the writes if that is not enough (DESIGN.md).

Rule 1: Garbage is *overdue* only as far as the writes have outpaced its removal. A large compaction in a quiet shard
therefore causes no hurry.
Rule 2: The *pressure* is the overdue garbage relative to an allowance. Up to `RELAXED_PRESSURE` the upkeep yields to
requests. Above it, the upkeep's effort grows, and is full at 1.
Rule 3: The upkeep is *behind* once the pressure has been at least 1 for `BEHIND_AFTER_S`, and until it is relaxed
again. Only then does the replica ask for a limit on the writes.
Rule 4: That limit is the rate at which the upkeep frees space, divided by the square of the pressure. The pressure thus
settles where the writes add as much as the upkeep frees, however much space a written byte takes.
Rule 5: The minimums of the allowance and of that rate are a node's. The stores whose upkeep has work divide them,
because they also divide its thread. Many small stores would otherwise waste a multiple of their size.
"""

from math import inf
from typing import Final, NamedTuple

from ostraka_server.base.flow.estimates import DecayingRate

ALLOWED_SHARE: Final = 1 / 6
ALLOWED_BYTES_MIN = 8 << 20
"""The allowance is `ALLOWED_SHARE` of the size that a store needs, with this minimum.

It leaves a margin below a factor of 2: the pressure settles above 1, and garbage takes more pages than its estimate.
"""

WAL_SHARE: Final = 1 / 3
"""The share of the allowance that the WAL may keep under pressure."""

CATCH_UP_FACTOR: Final = 1.5
"""The garbage that becomes overdue for each byte that a flush adds. With 1, an old backlog would never shrink."""

RELAXED_PRESSURE: Final = 0.5

BEHIND_AFTER_S: Final = 2.0
"""One large flush can raise the pressure at once, and the upkeep needs some time to show that it cannot lower it."""

RATE_PERIOD_S: Final = 5.0
"""The time constant of the average rate at which the upkeep frees space."""

FREED_BYTES_PER_S_MIN = 1 << 20
"""A lower rate counts as this, because a sweep frees nothing while it passes rows that are still needed."""

WAIT_COUNTED_S_MAX: Final = 0.3
"""A longer wait for the store earns no longer turn, because flushes, splits and snapshots wait for that turn."""


class Effort(NamedTuple):
    """How hard the upkeep of a store works."""

    core_share: float
    """The share of a core to which the pauses between the turns limit the upkeep."""
    step_cpu_s: float
    step_s: float
    """A step that exceeds this CPU time or this duration is followed by one that is half as large."""
    blocks_min: float
    blocks_max: float
    """The limits on the size of a step. A block holds 64 small rows, or one row of 1 MiB."""
    turn_factor: float
    """The length of a turn, relative to the wait for it. A turn has at least one step."""

    def turn_s(self, waited_s: float) -> float:
        """Return how long the upkeep keeps the store, after a flush has kept it waiting for `waited_s`."""
        return self.turn_factor * min(waited_s, WAIT_COUNTED_S_MAX)


YIELDING: Final = Effort(core_share=0.15, step_cpu_s=0.004, step_s=0.04, blocks_min=1, blocks_max=24, turn_factor=0)
"""The effort without pressure while the shard is being written.

All replicas begin their upkeep at the same compaction, so a quorum would not hide a burst of it. The size of a step is
limited too, because a sweep can pass from rows without garbage to rows with much.
"""

IDLE: Final = Effort(core_share=1, step_cpu_s=0.04, step_s=0.04, blocks_min=1, blocks_max=512, turn_factor=0)
"""The effort without pressure while the shard is not being written."""

FULL: Final = Effort(core_share=1, step_cpu_s=0.04, step_s=0.3, blocks_min=32, blocks_max=512, turn_factor=3)
"""The effort at a pressure of 1, and on a low disk.

On a busy node, even a small step is slow, because it waits for the GIL. Smaller steps would make almost no progress.
"""


class GarbageBacklog:
    """Tracks how far the upkeep of one store is behind its writes."""

    def __init__(self, now: float, working: set[GarbageBacklog]) -> None:
        """All backlogs of a node share `working`. Each is in it from an `observe` until the next `clear`."""
        self._working = working
        self._pressure = 0.0
        self._overdue_bytes = 0.0
        self._used_bytes: int | None = None
        """The size of the store at the last observation."""
        self._freed = DecayingRate(RATE_PERIOD_S, now)
        self._pressed_since = inf
        """Since when the pressure has been at least 1, or infinity if it is lower."""
        self._is_behind = False

    def observe(self, used_bytes: int, garbage_bytes: int, now: float) -> None:
        """Record the size of the store and of its garbage. Call this before and after each step of the upkeep."""
        self._working.add(self)
        growth = 0 if self._used_bytes is None else used_bytes - self._used_bytes
        self._used_bytes = used_bytes
        added_bytes = max(0, growth)
        freed_bytes = max(0, -growth)
        self._freed.add(freed_bytes, now)

        overdue_bytes = self._overdue_bytes + CATCH_UP_FACTOR * added_bytes - freed_bytes
        self._overdue_bytes = min(max(0, overdue_bytes), garbage_bytes)
        self._pressure = self._overdue_bytes / self.allowance(used_bytes - garbage_bytes)

        self._pressed_since = min(self._pressed_since, now) if self._pressure >= 1 else inf
        if now >= self._pressed_since + BEHIND_AFTER_S:
            self._is_behind = True
        elif self._pressure <= RELAXED_PRESSURE:
            self._is_behind = False

    def clear(self) -> None:
        """Forget the pressure, because the upkeep has no work or cannot run. Slower writes would not help it."""
        self._working.discard(self)
        self._pressure = 0.0
        self._overdue_bytes = 0.0
        self._used_bytes = None
        self._pressed_since = inf
        self._is_behind = False

    def allowance(self, needed_bytes: int) -> float:
        """Return the space that the store may waste if its data and its readable history take `needed_bytes`."""
        return max(self._share * ALLOWED_BYTES_MIN, ALLOWED_SHARE * needed_bytes)

    def is_wal_too_large(self, wal_bytes: int, used_bytes: int) -> bool:
        """Return whether to truncate the store's WAL now, although the next flush will have to extend it again.

        The flushes of a saturated node are large, and each of many small stores would keep a WAL of that size.
        """
        return self._pressure > RELAXED_PRESSURE and wal_bytes > WAL_SHARE * self.allowance(used_bytes)

    @property
    def _share(self) -> float:
        """This store's share of the node's minimums."""
        return 1 / max(1, len(self._working))

    @property
    def write_limit(self) -> float:
        """The bytes of data per second that the shard should accept. It is infinite unless the upkeep is behind."""
        if not self._is_behind:
            return inf
        return max(self._freed.per_s, self._share * FREED_BYTES_PER_S_MIN) / self._pressure**2

    def effort(self, *, is_written: bool, is_disk_low: bool) -> Effort:
        """Return the effort for the next step."""
        urgency = max(0.0, (self._pressure - RELAXED_PRESSURE) / (1 - RELAXED_PRESSURE))
        if self._is_behind or is_disk_low:
            urgency = max(urgency, 1.0)

        # The turns keep growing, so that even a replica whose writes nobody limits has a bounded size.
        if urgency >= 1:
            return FULL._replace(turn_factor=urgency * FULL.turn_factor)
        relaxed = YIELDING if is_written else IDLE
        return Effort._make(low + urgency * (high - low) for low, high in zip(relaxed, FULL, strict=True))
