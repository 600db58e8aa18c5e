"""What compaction has made garbage leaves the store, and what a split has made another shard's, beside all else that
happens to it.

A few blocks at a time, with pauses: flushes wait for one batch at most, and calls keep the processors that they need.
"""

from __future__ import annotations

from ostraka.clock import Clock
from ostraka_server.metrics.histogram import seconds
from ostraka_server.replication.applier import Applier
from ostraka_server.replication.flusher import Checkpoint, Flusher
from ostraka_server.runner import Runner
from ostraka_server.store import DamagedStore

BATCH_BLOCKS_MIN, BATCH_BLOCKS_MAX = 1, 128
"""Batches begin small and grow while they are quick: a block holds 64 small rows, or one of 1 MiB."""

BLOCK_ROWS = 64
"""Of the present go with each block of the past."""

BATCH_S = 0.02
"""A batch that takes longer is followed by one half as large."""

PAUSE_S = 0.05
"""Some 150,000 small rows a second: faster than history grows."""


class Reclaimer:
    """One group's."""

    def __init__(self, applier: Applier, flusher: Flusher, runner: Runner, clock: Clock) -> None:
        self._applier = applier
        self._flusher = flusher
        self._runner = runner
        self._clock = clock
        self._done: tuple[Checkpoint, int, tuple[bytes, bytes]] | None = None  # through which revision, in which range
        self._blocks = BATCH_BLOCKS_MIN
        self.batch_seconds = seconds()

    async def run(self) -> None:
        """Reclaim for ever: what was left at the start, and what each flush allows."""
        while True:
            while await self._batch():
                await self._clock.sleep(PAUSE_S)
            await self._flusher.flushed.wait()
            self._flusher.flushed.clear()

    @property
    def is_done(self) -> bool:
        """Whether the store holds no rows of other shards any more, as far as that is its business."""
        shard = self._applier.machine.flushed_range
        return shard == (b"", b"") or (self._done is not None and self._done[2] == shard)

    async def _batch(self) -> bool:
        """Whether there is more to do."""
        async with self._flusher.busy:
            applier = self._applier
            if applier.lost or applier.stands or applier.store_stays or applier.stored_split is not None:
                return False
            store, machine = self._flusher.store, applier.machine
            revision, (start, end) = machine.reclaimable_revision, machine.flushed_range
            done = (store, revision, (start, end))
            if (revision == 0 and not (start or end)) or self._done == done:
                return False
            began = self._clock.now()

            def step() -> bool:
                foreign = bool(start or end) and store.delete_outside(start, end, self._blocks * BLOCK_ROWS)
                return (revision > 0 and store.reclaim(revision, self._blocks)) or foreign

            try:
                more = await self._runner.run(step)
            except DamagedStore as damage:
                self._applier.damaged(damage)
                return False
            took = self._clock.now() - began
            self.batch_seconds.observe(took)
            self._blocks = (
                min(2 * self._blocks, BATCH_BLOCKS_MAX) if took < BATCH_S else max(self._blocks // 2, BATCH_BLOCKS_MIN)
            )
            if not more:
                self._done = done
            return more
