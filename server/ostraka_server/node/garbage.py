"""Decides when a node collects cyclic garbage, so that each collection is a short pause.

Python starts a collection when the total number of objects has grown. A node frees old objects as fast as it creates
new ones, so by then millions could be young, such as rows, or the 150 objects of each stream after all clients have
reconnected. Scanning them could take longer than the election timeout.

Rule 1: The young objects are collected whenever the event loop has used `YOUNG_CPU_S`, which bounds their number.
Rule 2: A cycle that was still in use then is old. All objects are scanned only if the heap has doubled without more
streams to explain that, so old garbage is bounded, and a node in a steady state never pauses for them.
"""

import gc
import sys
from collections.abc import Callable

from ostraka._util.clock import Clock, thread_cpu_seconds

YOUNG_CPU_S = 0.02

BUSY_INTERVAL_S = 0.1
IDLE_INTERVAL_S = 0.25
"""How soon the CPU time is checked again after a collection, and otherwise."""

HEAP_CHECK_COLLECTIONS = 100
"""The heap is measured after this many collections, because that visits each of its pools."""

GROWTH_BLOCKS_MIN = 1_500_000
"""The growth of the heap, in allocations, that never starts a full collection. The caches may take that much."""

STREAM_BLOCKS = 500
"""An upper bound on the allocations of one stream and its connection."""

_NEVER = (1 << 31) - 1


def take_over_collections() -> None:
    """Exclude the existing objects from collections, and leave Python only those of a sudden burst of young objects."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(100_000, 50, _NEVER)


class GarbageCollector:
    """Runs the collections of a node on its event loop."""

    def __init__(self, clock: Clock, open_streams: Callable[[], int]) -> None:
        """Collect garbage until `close`."""
        self._clock = clock
        self._open_streams = open_streams
        self._collections = 0
        self._collected_at_cpu_s = thread_cpu_seconds()
        self._live_blocks = self._blocks_beyond_streams()
        """The lowest result of `_blocks_beyond_streams` since the last full collection."""
        self._check()

    def close(self) -> None:
        """Stop collecting."""
        self._timer.cancel()

    def _check(self) -> None:
        is_busy = thread_cpu_seconds() - self._collected_at_cpu_s >= YOUNG_CPU_S
        if is_busy:
            self._collect()
            self._collected_at_cpu_s = thread_cpu_seconds()
        interval_s = BUSY_INTERVAL_S if is_busy else IDLE_INTERVAL_S
        self._timer = self._clock.call_at(self._clock.now() + interval_s, self._check)

    def _collect(self) -> None:
        gc.collect(1)
        self._collections += 1
        if self._collections % HEAP_CHECK_COLLECTIONS:
            return

        blocks = self._blocks_beyond_streams()
        if blocks - self._live_blocks > max(self._live_blocks, GROWTH_BLOCKS_MIN):
            gc.collect()
            self._live_blocks = self._blocks_beyond_streams()
        else:
            self._live_blocks = min(self._live_blocks, blocks)

    def _blocks_beyond_streams(self) -> int:
        return max(0, sys.getallocatedblocks() - STREAM_BLOCKS * self._open_streams())
