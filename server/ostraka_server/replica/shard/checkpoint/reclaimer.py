"""The upkeep of a store: removes its garbage, returns unused space and verifies its values.

The work is done in steps. A *turn* is the steps between two pauses, for which a flush has to wait. `backlog.py` sizes
the steps, the turns and the pauses. Once the store has been measured, each step belongs to the first of these jobs that
has work:

    reclaim   Deletes compacted row versions, and the keys that a split has given to another shard.
    sweep     Visits all values, and removes the unneeded ones.
    trim      Returns the *slack*, which is the free pages and the WAL, to the file system.
    scrub     Verifies the values in a subprocess.

There are three exceptions. On a low disk, a trim precedes a sweep. Otherwise, a scrub that has started precedes all
jobs except reclaiming. When a sweep has ended, the later jobs precede the next one, which may always be due.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from math import inf
from typing import NamedTuple

from ostraka._util.clock import Clock, Timer
from ostraka._util.waiting import Backoff
from ostraka_server.base.logging_setup import fields
from ostraka_server.base.metrics.histogram import seconds
from ostraka_server.base.runner import Pace, Runner
from ostraka_server.replica.disk.store import DamagedStore, DiskFull, VerificationInterrupted
from ostraka_server.replica.shard.applier import Applier
from ostraka_server.replica.shard.checkpoint.backlog import Effort, GarbageBacklog
from ostraka_server.replica.shard.checkpoint.flusher import Flusher
from ostraka_server.replica.shard.checkpoint.interface import Checkpoint

TRIM_BLOCKS_MAX = 128
"""The maximum size of a step of a trim, which needs that much space in the WAL."""

BLOCK_ROWS = 64
"""How many rows a step may delete or sweep in place of one block of old row versions."""

BLOCK_PAGES = 32
"""How many free SQLite pages a step may release in place of deleting one block of old row versions."""

PAUSE_S = 0.01
"""The shortest pause between two turns. The steps run mostly inside SQLite, which releases the GIL."""

SCRUB_PAUSE_S = 0.05
"""The pause between two polls of a scrub, which runs in a subprocess."""

SCRUB_BACKOFF = Backoff(1.0, 600.0)
"""The pauses before an interrupted scrub starts again."""

TRIM_INTERVAL_S = 15.0
"""The minimum time between two trims, which return a store's unused space to the file system.

A store that would reuse its slack within this time is not trimmed, unless the disk is low.
"""

LOW_TRIM_INTERVAL_S = 0.5
"""The minimum time between two trims while the disk is low, or after a blocked one. Most readers are brief."""

RETRY_S = 5.0
"""How long the upkeep is postponed after a step has failed for lack of disk space."""

_ALL_KEYS = (b"", b"")
"""The key range of a shard that was never split, and whose store therefore has no rows of other shards."""

log = logging.getLogger("ostraka.group")


class _Job(Enum):
    """The kinds of step whose sizes adapt separately."""

    RECLAIM = auto()
    SWEEP = auto()
    TRIM = auto()


class _GarbageState(NamedTuple):
    """Everything that determines which rows of a store `_reclaim` removes."""

    store: Checkpoint
    compact_revision: int
    key_range: tuple[bytes, bytes]
    is_disk_low: bool


class _ScrubRetries:
    """The interruptions of a store's scrub, and the backoff after each. `wake` is called when a backoff ends."""

    def __init__(self, clock: Clock, wake: Callable[[], None]) -> None:
        self._clock = clock
        self._wake = wake
        self._interruptions = 0
        self._timer: Timer | None = None
        self.why_interrupted = ""
        """The reason for the last interruption, or "" if there was none since a scrub last succeeded."""

    @property
    def is_backing_off(self) -> bool:
        """Whether it is too early to start the scrub again."""
        return self._timer is not None

    def record_success(self) -> None:
        """Forget the interruptions."""
        self._interruptions = 0
        self.why_interrupted = ""

    def record_interruption(self, why: str) -> None:
        """Start a backoff, which grows with each consecutive interruption."""
        self._interruptions += 1
        self.why_interrupted = why
        retry_at = self._clock.now() + SCRUB_BACKOFF.pause_s(self._interruptions)
        self._timer = self._clock.call_at(retry_at, self._end_backoff)

    def close(self) -> None:
        """Cancel the timer of any backoff."""
        if self._timer is not None:
            self._timer.cancel()

    def _end_backoff(self) -> None:
        self._timer = None
        self._wake()


@dataclass(frozen=True, slots=True)
class NodeUpkeep:
    """The state that all reclaimers of a node share."""

    scrubs: list[Reclaimer] = field(default_factory=list)
    """The queue in which those that have a store to scrub take turns."""
    working: set[GarbageBacklog] = field(default_factory=set)
    """The backlogs of those that have work."""


class Reclaimer:
    """Maintains one group's store in the background."""

    def __init__(self, applier: Applier, flusher: Flusher, runner: Runner, clock: Clock, node: NodeUpkeep) -> None:
        self._applier = applier
        self._flusher = flusher
        self._runner = runner
        self._clock = clock
        self._queue = node.scrubs
        self._reclaimed: _GarbageState | None = None
        """The state in which `_reclaim` last found no work."""
        self._no_foreign_keys_in: tuple[Checkpoint, tuple[bytes, bytes]] | None = None
        """The store and the key range for which `_reclaim` last found no keys of other shards."""
        self._is_swept = False
        """Whether `_sweep` has found no work since the last flush, each of which may leave garbage."""
        self._is_between_sweeps = False
        """Whether a sweep has just ended, so that the later jobs come first."""
        self._swept_range = _ALL_KEYS
        """The key range for which `_sweep` last ended a sweep or found no work."""
        self._backlog = GarbageBacklog(clock.now(), node.working)
        self._is_disk_low = False
        self._lacked_space = False
        """Whether the last step has failed for lack of disk space."""
        self._step_blocks: dict[_Job, int] = {}
        """The size of the next step of each kind."""
        self._step_cpu_s = 0.0
        """The CPU time of the last step."""
        self._trimmed_at = clock.now() - TRIM_INTERVAL_S
        self._flushed_bytes_at_trim = 0
        """The value of `Flusher.flushed_bytes` at `_trimmed_at`."""
        self._used_bytes_max = 0
        """The largest size of the store since `_trimmed_at`."""
        self._is_trim_blocked = False
        """Whether a reader or a full disk has kept the last trim from finishing."""
        self._scrub_retries = _ScrubRetries(clock, self._wake)
        self.batch_seconds = seconds()

    async def run(self) -> None:
        """Maintain the store until cancelled. This runs after each write to the store."""
        try:
            while True:
                while (pause_s := await self._take_turn()) is not None:
                    yielding_s = self._step_cpu_s / self._effort.core_share - self._step_cpu_s
                    await self._clock.sleep(max(pause_s, yielding_s))
                self._backlog.clear()
                await self._wait_for_work()
                self._is_swept = False
        finally:
            self._backlog.clear()
            self._leave_queue()
            self._scrub_retries.close()

    async def _wait_for_work(self) -> None:
        """Wait for a flush, for `_wake`, or until a trim is due."""
        flushed = self._flusher.flushed
        if self._flusher.store.trimmer.has_slack and self._may_write:
            timer = self._clock.call_at(self._next_trim_at, flushed.set)
            await flushed.wait()
            timer.cancel()
        else:
            await flushed.wait()
        flushed.clear()

    def _wake(self) -> None:
        """Make an idle reclaimer look for work, as it does after a flush."""
        self._flusher.flushed.set()

    def conserve_space(self, *, is_low: bool) -> None:
        """Record the state of the disk. On a low one, any garbage is worth removing."""
        if is_low != self._is_disk_low:
            self._is_disk_low = is_low
            self._wake()

    @property
    def write_limit(self) -> float:
        """The bytes of data per second that let the upkeep catch up. It is infinite unless that runs and is behind."""
        limit = self._backlog.write_limit
        return limit if limit < inf and self._may_write else inf

    @property
    def can_free_space(self) -> bool:
        """Whether a compaction would free space in this replica's store now."""
        return self._may_write and not self._applier.borrows_store

    @property
    def _next_trim_at(self) -> float:
        interval_s = LOW_TRIM_INTERVAL_S if self._is_disk_low or self._is_trim_blocked else TRIM_INTERVAL_S
        return self._trimmed_at + interval_s

    @property
    def is_done(self) -> bool:
        """Whether all rows of other shards have been removed from the store."""
        return self._applier.machine.flushed_range in (_ALL_KEYS, self._swept_range)

    @property
    def has_foreign_keys(self) -> bool:
        """Whether the store's count of keys may include those of other shards."""
        key_range = self._applier.machine.key_range.range
        return key_range != _ALL_KEYS and self._no_foreign_keys_in != (self._flusher.store, key_range)

    @property
    def is_postponed(self) -> bool:
        """Whether some of the upkeep is waiting for disk space, or an interrupted scrub has not succeeded yet."""
        return self._lacked_space or bool(self.scrub_postponed_by)

    @property
    def scrub_postponed_by(self) -> str:
        """The reason why the scrub was last interrupted, or "" if it was not or has since succeeded."""
        return self._scrub_retries.why_interrupted if self._flusher.store.is_scrubbing else ""

    @property
    def _is_written(self) -> bool:
        return self._applier.machine.unflushed_entries > 0

    @property
    def _effort(self) -> Effort:
        return self._backlog.effort(is_written=self._is_written, is_disk_low=self._is_disk_low)

    @property
    def _may_start_scrub(self) -> bool:
        """Whether this reclaimer is the first in the queue for scrubs."""
        return bool(self._queue) and self._queue[0] is self

    @property
    def _may_write(self) -> bool:
        applier = self._applier
        if not applier.has_state or applier.is_paused_at_split or applier.is_store_frozen:
            return False

        # A store that holds the state at a split must keep the child's rows, because the child may start from it again.
        return applier.stored_split is None

    async def _take_turn(self) -> float | None:
        """Take one or more steps. Return the pause before the next turn, or None if there is no work."""
        began_waiting = self._clock.now()

        # Under pressure, the upkeep does not wait for the pauses of a flush.
        async with self._flusher.exclusive() if self._effort.turn_factor else self._flusher.busy:
            began = self._clock.now()
            while True:
                pause_s = await self._try_step(self._flusher.store)
                has_time = self._clock.now() < began + self._effort.turn_s(began - began_waiting)
                if pause_s != PAUSE_S or not has_time:  # Any other pause means that the next step has to wait.
                    return pause_s

    async def _try_step(self, store: Checkpoint) -> float | None:
        """Run `_step` and handle its errors. Return the pause before the next step, or None if there is no work."""
        self._step_cpu_s = 0.0
        self._observe(store)
        try:
            pause_s = await self._step(store)
            may_truncate = self._may_write and store.scrub.progress is None
            if may_truncate and self._backlog.is_wal_too_large(store.trimmer.wal_bytes, store.used_bytes):
                await self._truncate_wal(store)
        except DamagedStore as damage:
            self._applier.report_damage(damage)
            return PAUSE_S
        except DiskFull as error:
            await self._postpone(store, error)
            return RETRY_S
        self._lacked_space = False
        self._observe(store)
        return pause_s

    def _observe(self, store: Checkpoint) -> None:
        self._backlog.observe(store.used_bytes, store.garbage.size_bytes, self._clock.now())
        self._used_bytes_max = max(self._used_bytes_max, store.used_bytes)

    async def _step(self, store: Checkpoint) -> float | None:
        """Take the most urgent step. Trimming comes late, because it moves pages that may yet be freed."""
        may_scrub = store.is_scrubbing and not self._scrub_retries.is_backing_off
        if not (self._may_write and may_scrub):
            self._leave_queue()
        elif self not in self._queue:
            self._queue.append(self)
        if not self._may_write:
            return None

        if store.garbage.is_measuring:
            await self._runner.run(store.garbage.measure)
            return PAUSE_S
        if await self._reclaim(store):
            return PAUSE_S

        # A sweep would fill the WAL that a running scrub retains, and a trim would interrupt that scrub.
        if store.scrub.progress is not None and not self._is_disk_low:
            return await self._scrub(store)

        # A low disk cannot wait for the end of a sweep, which takes minutes in a large store.
        if (self._is_disk_low or self._is_between_sweeps) and await self._trim(store):
            return PAUSE_S
        is_between_sweeps, self._is_between_sweeps = self._is_between_sweeps, False
        if is_between_sweeps and self._may_start_scrub and not self._is_disk_low:
            return await self._scrub(store)
        if await self._sweep(store):
            return PAUSE_S

        if await self._trim(store):
            return PAUSE_S
        if self._may_start_scrub:  # The stores take turns at scrubs, so that each ends early.
            return await self._scrub(store)
        return None

    def _leave_queue(self) -> None:
        """Give up any place in the queue for scrubs, and wake the reclaimer that has the turn."""
        if self in self._queue:
            self._queue.remove(self)
            if self._queue:
                self._queue[0]._wake()

    async def _postpone(self, store: Checkpoint, error: DiskFull) -> None:
        """Truncate the WAL, which the failed step has extended into space that the log needs."""
        if not self._lacked_space:
            details = fields(group=self._applier.group, why=str(error))
            log.warning("the upkeep of a store is postponed: free some disk space", extra=details)
        self._lacked_space = True
        self._backlog.clear()
        self._step_blocks.clear()
        self._leave_queue()
        with suppress(DiskFull, DamagedStore):  # The next step finds the damage again.
            await self._truncate_wal(store)

    async def _truncate_wal(self, store: Checkpoint) -> None:
        await self._runner.run(lambda: store.trimmer.trim(0))  # A trim of no pages does nothing else.

    async def _reclaim(self, store: Checkpoint) -> bool:
        """Delete some compacted row versions and keys left over from a split. Return whether more remain."""
        machine = self._applier.machine
        revision = machine.reclaimable_revision
        start, end = machine.flushed_range
        was_split = (start, end) != _ALL_KEYS
        may_have_garbage = revision > 0 or was_split
        state = _GarbageState(store, revision, (start, end), self._is_disk_low)
        if not may_have_garbage or self._reclaimed == state:
            return False

        def step(blocks: int) -> bool:
            has_more_keys = was_split and store.garbage.delete_outside(start, end, blocks * BLOCK_ROWS)
            if not has_more_keys:
                self._no_foreign_keys_in = store, (start, end)
            has_more_versions = revision > 0 and store.garbage.reclaim(revision, blocks)
            return has_more_versions or has_more_keys

        self._is_swept = False
        if await self._run_sized(_Job.RECLAIM, step):
            return True
        self._reclaimed = state
        return False

    async def _sweep(self, store: Checkpoint) -> bool:
        """Remove some values that nothing needs any more. Return whether the sweep has further steps."""
        machine = self._applier.machine
        revision = machine.reclaimable_revision
        start, end = machine.flushed_range
        may_have_garbage = revision > 0 or (start, end) != _ALL_KEYS
        if not may_have_garbage or self._is_swept:
            return False

        def step(blocks: int) -> bool:
            return store.garbage.sweep(revision, start, end, blocks * BLOCK_ROWS)

        has_more = await self._run_sized(_Job.SWEEP, step)
        self._is_swept = not has_more
        if not store.garbage.is_sweeping:
            self._is_between_sweeps = has_more
            self._swept_range = (start, end)
        return has_more

    async def _trim(self, store: Checkpoint) -> bool:
        """If it is due, return some unused space to the file system. Return whether another step should follow."""
        if not store.trimmer.has_slack or self._next_trim_at > self._clock.now():
            return False
        if self._will_reuse_slack(store):
            self._end_trim(is_blocked=False)
            return False

        def step(blocks: int) -> bool:
            return store.trimmer.trim(min(blocks, TRIM_BLOCKS_MAX) * BLOCK_PAGES)

        more = await self._run_sized(_Job.TRIM, step)
        if not more:
            self._end_trim(is_blocked=store.trimmer.has_slack)
        return more

    def _will_reuse_slack(self, store: Checkpoint) -> bool:
        """Return whether the flushes, at their rate since the last trim, will soon fill the slack again."""
        if self._is_disk_low or not self._is_written:
            return False

        # Steady writes reuse only what the upkeep keeps freeing, and not the slack that an earlier peak has left.
        slack_bytes = store.trimmer.slack_bytes
        if store.used_bytes + slack_bytes > self._used_bytes_max + self._backlog.allowance(self._used_bytes_max):
            return False

        flushed_bytes = self._flusher.flushed_bytes - self._flushed_bytes_at_trim
        elapsed_s = max(self._clock.now() - self._trimmed_at, TRIM_INTERVAL_S)
        return 0 < slack_bytes <= flushed_bytes * TRIM_INTERVAL_S / elapsed_s

    def _end_trim(self, *, is_blocked: bool) -> None:
        self._trimmed_at = self._clock.now()
        self._flushed_bytes_at_trim = self._flusher.flushed_bytes
        self._used_bytes_max = 0
        self._is_trim_blocked = is_blocked

    async def _scrub(self, store: Checkpoint) -> float:
        """Start or poll the scrub, and return the pause before the next step."""
        self._backlog.clear()  # The sweep has to wait for the scrub.
        try:
            if not await self._runner.run(store.scrub.step):
                self._scrub_retries.record_success()
        except VerificationInterrupted as error:
            log.warning("a store will be verified later", extra=fields(group=self._applier.group, why=str(error)))
            self._scrub_retries.record_interruption(error.why)

            # This makes a trim due, even under load, because the next attempt needs a short WAL.
            self._trimmed_at -= TRIM_INTERVAL_S
            self._flushed_bytes_at_trim = self._flusher.flushed_bytes
        return SCRUB_PAUSE_S

    async def _run_sized(self, kind: _Job, step: Callable[[int], bool]) -> bool:
        """Run one `step` in the store's thread, and adapt the size of later steps of its kind to its duration.

        Return whether more work remains. The last step of a job resets the size, because its duration says nothing
        about the next job.
        """
        effort = self._effort
        blocks_min = 1 if self._lacked_space else effort.blocks_min
        blocks = int(min(max(blocks_min, self._step_blocks.pop(kind, 1)), effort.blocks_max))
        timed = Pace(pauses_s_max=0.0)

        # The duration excludes the wait for the jobs of other stores, which a smaller step would not shorten.
        def timed_step() -> tuple[float, bool]:
            return self._clock.now(), timed.run(partial(step, blocks))

        began, more = await self._runner.run(timed_step)
        self._step_cpu_s += timed.cpu_s
        duration_s = self._clock.now() - began
        self.batch_seconds.observe(duration_s)
        if more:
            is_short = duration_s < effort.step_s and timed.cpu_s <= effort.step_cpu_s
            self._step_blocks[kind] = 2 * blocks if is_short else blocks // 2
        return more
