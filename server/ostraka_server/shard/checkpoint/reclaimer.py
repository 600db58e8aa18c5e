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
"""Batches begin small and grow while they are quick: a block holds 64 small rows, or one of 1 MiB."""

BLOCK_ROWS = 64
"""Of the present go with each block of the past."""

BLOCK_PAGES = 32
"""A batch that trims the files releases this many pages in place of each block."""

BATCH_S = 0.02
"""A batch that takes longer is followed by one half as large."""

PAUSE_S = 0.05
"""Some 150,000 small rows a second: faster than history grows."""

TRIM_INTERVAL_S = 15.0
"""The minimum time between two trims of a store. A busy store reuses its free pages and its WAL file in between."""


class Reclaimer:
    """Frees the disk space of one group's store in the background."""

    def __init__(self, applier: Applier, flusher: Flusher, runner: Runner, clock: Clock) -> None:
        self._applier = applier
        self._flusher = flusher
        self._runner = runner
        self._clock = clock
        self._done: tuple[Checkpoint, int, tuple[bytes, bytes]] | None = None  # through which revision, in which range
        self._blocks = BATCH_BLOCKS_MIN
        self._next_trim_at = clock.now()
        self.batch_seconds = seconds()

    async def run(self) -> None:
        """Reclaim until cancelled: at the start, after each flush, and when a postponed trim is due."""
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
        """Whether the store holds no rows of other shards any more, as far as that is its business."""
        shard = self._applier.machine.flushed_range
        return shard == (b"", b"") or (self._done is not None and self._done[2] == shard)

    @property
    def _may_write(self) -> bool:
        applier = self._applier
        return not (applier.lost or applier.stands or applier.store_stays or applier.stored_split is not None)

    async def _batch(self) -> bool:
        """Run one batch, and return whether another should follow.

        All garbage is removed before the files are trimmed, because trimming would move pages that are about to be
        freed."""
        async with self._flusher.busy:
            if not self._may_write:
                return False
            store = self._flusher.store
            try:
                return await self._remove_garbage(store) or await self._trim(store)
            except DamagedStore as damage:
                self._applier.damaged(damage)
                return False

    async def _remove_garbage(self, store: Checkpoint) -> bool:
        """Remove one batch of garbage. Return False if there was none to look for."""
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
        """Take one step of a trim if one is due. Return whether another step should follow."""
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
