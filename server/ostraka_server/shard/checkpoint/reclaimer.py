"""Removes compacted versions and other shards' rows from a store, and returns unused space to the file system.

The work is done in small batches with pauses between them, so a flush waits for one batch at most.
"""

from __future__ import annotations

from collections.abc import Callable

from ostraka.clock import Clock
from ostraka_server.disk.store import DamagedStore
from ostraka_server.metrics.histogram import seconds
from ostraka_server.runner import Runner
from ostraka_server.shard.applier import Applier
from ostraka_server.shard.checkpoint.flusher import Checkpoint, Flusher

BATCH_BLOCKS_MIN, BATCH_BLOCKS_MAX = 1, 128
"""The minimum and maximum number of blocks of compacted row versions that one cleanup step deletes.

Steps start small and grow while they are fast. A block holds 64 small rows, or one row of 1 MiB.
"""

BLOCK_ROWS = 64
"""How many rows left over from a split a cleanup step may delete in place of one block of old row versions."""

BLOCK_PAGES = 32
"""How many free SQLite pages a cleanup step may release in place of deleting one block of old row versions."""

BATCH_S = 0.02
"""The target duration of one step of deleting obsolete rows. After a slower step, the next is half as large."""

PAUSE_S = 0.05
"""The pause between two steps of deleting obsolete rows from a store.

It allows about 150,000 small rows per second, faster than history can grow.
"""

TRIM_INTERVAL_S = 15.0
"""The minimum time between two trims, which return a store's unused space to the file system.

A busy store reuses its free pages and its WAL file in between.
"""


class Reclaimer:
    """Frees the disk space of one group's store in the background."""

    def __init__(self, applier: Applier, flusher: Flusher, runner: Runner, clock: Clock) -> None:
        self._applier = applier
        self._flusher = flusher
        self._runner = runner
        self._clock = clock
        self._done: tuple[Checkpoint, int, tuple[bytes, bytes]] | None = None
        """The store, compaction revision and key range for which all obsolete rows were last found to be deleted."""
        self._blocks = BATCH_BLOCKS_MIN
        self._next_trim_at = clock.now()
        self.batch_seconds = seconds()

    async def run(self) -> None:
        """Delete obsolete rows and shrink the store's files until cancelled.

        This runs after each write to the store.
        """
        flushed = self._flusher.flushed
        while True:
            while await self._batch():
                await self._clock.sleep(PAUSE_S)
            if self._flusher.store.has_slack and self._may_write:
                timer = self._clock.call_at(self._next_trim_at, flushed.set)
                await flushed.wait()
                timer.cancel()
            else:
                await flushed.wait()
            flushed.clear()

    @property
    def is_done(self) -> bool:
        """Whether all rows of other shards have been removed from the store."""
        shard = self._applier.machine.flushed_range
        return shard == (b"", b"") or (self._done is not None and self._done[2] == shard)

    @property
    def _may_write(self) -> bool:
        applier = self._applier
        return not (
            applier.lost or applier.is_paused_at_split or applier.is_store_frozen or applier.stored_split is not None
        )

    async def _batch(self) -> bool:
        """Take one step of deleting obsolete rows or shrinking the store's files. Return whether more work remains.

        Rows are deleted first, because shrinking would move pages that are about to be freed.
        """
        async with self._flusher.busy:
            if not self._may_write:
                return False
            store = self._flusher.store
            try:
                return await self._remove_garbage(store) or await self._convert(store) or await self._trim(store)
            except DamagedStore as damage:
                self._applier.report_damage(damage)
                return False

    async def _remove_garbage(self, store: Checkpoint) -> bool:
        """Delete some compacted row versions and rows left over from a split. Return False if none were left."""
        machine = self._applier.machine
        revision, (start, end) = machine.reclaimable_revision, machine.flushed_range
        done = (store, revision, (start, end))
        if (revision == 0 and not (start or end)) or self._done == done:
            return False

        def step() -> bool:
            foreign = bool(start or end) and store.delete_outside(start, end, self._blocks * BLOCK_ROWS)
            more = (revision > 0 and store.reclaim(revision, self._blocks)) or foreign
            return more or store.sweep(revision, start, end, self._blocks * BLOCK_ROWS)

        if not await self._timed(step):
            self._done = done
        return True

    async def _convert(self, store: Checkpoint) -> bool:
        """Move some rows to the indexed layout. Return False if none were left."""
        if not store.is_converting:
            return False
        await self._timed(lambda: store.convert(self._blocks * BLOCK_ROWS))
        return True

    async def _trim(self, store: Checkpoint) -> bool:
        """If it is due, return some unused space to the file system. Return whether another step should follow."""
        if not store.has_slack or self._clock.now() < self._next_trim_at:
            return False
        more = await self._timed(lambda: store.trim(self._blocks * BLOCK_PAGES))
        if not more:
            self._next_trim_at = self._clock.now() + TRIM_INTERVAL_S
        return more

    async def _timed(self, step: Callable[[], bool]) -> bool:
        """Run one cleanup `step` in the store's thread, and adapt the size of later steps to its duration."""
        began = self._clock.now()
        more = await self._runner.run(step)
        took = self._clock.now() - began
        self.batch_seconds.observe(took)
        self._blocks = (
            min(2 * self._blocks, BATCH_BLOCKS_MAX) if took < BATCH_S else max(self._blocks // 2, BATCH_BLOCKS_MIN)
        )
        return more
