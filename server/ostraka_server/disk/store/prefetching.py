"""Loads the pages of many keys in parallel, while a store is *cold*, which means that its lookups wait for the disk.

A disk serves several reads in the time of one, but the event loop looks up one key after another. The threads here only
fill the operating system's page cache. Their rows are discarded, so no result can depend on them.
"""

from __future__ import annotations

import resource
import sqlite3
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial

from ostraka_server.disk.store.errors import UNDERLYING

LOOKUPS_PER_SAMPLE = 32
"""One of this many lookups is observed, because that costs two system calls."""

COLD_BATCHES = 16
"""A store counts as warm again after this many batches in a row without a read from the disk."""

THREADS_MAX = 8
KEYS_PER_THREAD_MIN = 4
"""A thread and its connection cost about as much as one read from the disk."""

BYTES_PER_THREAD_MAX = 1 << 20
"""A request may be rejected after its first few large values, so the others are not worth waiting for."""

# Only Linux counts the reads of each thread. Elsewhere, other threads can make a warm store appear cold.
_COUNTED = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)


def blocks_read() -> int:
    """Return the number of blocks that the current thread has read from a disk, and not from the page cache."""
    return resource.getrusage(_COUNTED).ru_inblock


class Prefetcher:
    """Loads the pages of one store. No thread or connection outlasts a call."""

    def __init__(self, connect: Callable[[], sqlite3.Connection]) -> None:
        """Create the prefetcher. `connect` opens a read-only connection for the calling thread."""
        self._connect = connect

    def load(self, query: str, keys: Sequence[bytes]) -> bool:
        """Run a query with each key as its parameter `:key`, and return whether any lookup has read from the disk.

        A small batch is skipped.
        """
        threads = min(THREADS_MAX, len(keys) // KEYS_PER_THREAD_MIN)
        if threads < 2:
            return False

        shares = [keys[first::threads] for first in range(threads)]
        # RuntimeError means that the system allows no more threads. The lookups are then only slower.
        with suppress(RuntimeError), ThreadPoolExecutor(threads, "prefetch") as pool:
            return sum(pool.map(partial(self._look_up, query), shares)) > 0
        return False

    def _look_up(self, query: str, keys: Sequence[bytes]) -> int:
        """Return the number of blocks that the lookups have read from the disk."""
        blocks_before = blocks_read()
        # The real lookup follows, and reports any damage.
        with suppress(*UNDERLYING), closing(self._connect()) as connection:
            loaded_bytes = 0
            for key in keys:
                for row in connection.execute(query, {"key": key}).fetchall():
                    loaded_bytes += sum(len(cell) for cell in row if isinstance(cell, bytes))
                if loaded_bytes >= BYTES_PER_THREAD_MAX:
                    break
        return blocks_read() - blocks_before
