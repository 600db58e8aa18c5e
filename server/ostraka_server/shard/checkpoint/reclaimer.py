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
"""The bounds on the blocks of old versions that one batch removes. Batches start small and grow while they are fast.

A block holds 64 small rows, or one row of 1 MiB.
"""

BLOCK_ROWS = 64
"""The number of other shards' rows whose removal counts as much as that of one block of old versions."""

BLOCK_PAGES = 32
"""The number of free pages whose release counts as much as the removal of one block of old versions."""

BATCH_S = 0.02
"""If a batch of removals takes longer than this, the next batch is half as large."""

PAUSE_S = 0.05
"""The pause between two batches of removals.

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
        """The store, compact revision and key range for which all garbage has been removed."""
        self._blocks = BATCH_BLOCKS_MIN
        self._next_trim_at = clock.now()
        self.batch_seconds = seconds()

    async def run(self) -> None:
        """Free space until cancelled: at the start, after each flush, and when postponed shrinking of files is due."""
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
        """Run one batch of removals, and return whether another should follow.

        All garbage is removed before the files are trimmed, because trimming would move pages that are about to be
        freed.
        """
        async with self._flusher.busy:
            if not self._may_write:
                return False
            store = self._flusher.store
            try:
                return await self._remove_garbage(store) or await self._trim(store)
            except DamagedStore as damage:
                self._applier.report_damage(damage)
                return False

    async def _remove_garbage(self, store: Checkpoint) -> bool:
        """Remove one batch of compacted versions or other shards' rows. Return False if none can be left."""
        machine = self._applier.machine
        revision, (start, end) = machine.reclaimable_revision, machine.flushed_range
        done = (store, revision, (start, end))
        if (revision == 0 and not (start or end)) or self._done == done:
            return False

        def step() -> bool:
            foreign = bool(start or end) and store.delete_outside(start, end, self._blocks * BLOCK_ROWS)
            return (revision > 0 and store.reclaim(revision, self._blocks)) or foreign

        if not await self._timed(step):
            self._done = done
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
        """Run `step` in the store's thread, and adapt the batch size to the time that it took."""
        began = self._clock.now()
        more = await self._runner.run(step)
        took = self._clock.now() - began
        self.batch_seconds.observe(took)
        self._blocks = (
            min(2 * self._blocks, BATCH_BLOCKS_MAX) if took < BATCH_S else max(self._blocks // 2, BATCH_BLOCKS_MIN)
        )
        return more
