"""Reads the kernel's counters of what the calling thread has waited for. Only Linux has all of them."""

from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from ostraka_server.replica.disk.store.prefetching import blocks_read

_SCHEDULER_STATISTICS: Final = Path("/proc/thread-self/schedstat")


class ThreadWaits(NamedTuple):
    """The totals of one thread. A counter that the system lacks stays at 0."""

    blocks_read: int = 0
    """The blocks that were read from a disk, as opposed to the page cache."""
    run_queue_s: float = 0.0
    """The time in which the thread was ready to run, but had no CPU."""


def thread_waits() -> ThreadWaits:
    """Return the totals of the calling thread."""
    run_queue_ns = 0
    with suppress(OSError):
        run_queue_ns = int(_SCHEDULER_STATISTICS.read_bytes().split()[1])
    return ThreadWaits(blocks_read(), run_queue_ns / 1e9)
