"""Makes up for the garbage collections that were skipped while a finalizer on the loop thread waited for a call.

Python runs one collection at a time, and silently skips the others, including the application's `gc.collect()`. Their
finalizers, and the calls in them, would otherwise not run until the program allocates again.
"""

import gc
import os
from typing import Final

from ostraka._util import process
from ostraka._util.clock import BootClock, block_thread, thread_cpu_seconds

QUIET_S: Final = 0.25
"""The time without a call from a finalizer after which the collection runs."""

CPU_SHARE: Final = 0.05
"""The largest fraction of the time that these collections take."""

_clock: Final = BootClock()
_scheduled: dict[int, object] = {}
"""Has the ID of this process while a collection is scheduled. A fork does not inherit the thread that would run it."""
_due_at = 0.0
"""The earliest time of the next collection."""


def collect_later() -> None:
    """Run one full collection on another thread, once the calls of this function have paused."""
    global _due_at
    _due_at = max(_due_at, _clock.now() + QUIET_S)

    # `setdefault` is atomic, so only one caller starts the thread. A finalizer could deadlock on a lock.
    token = object()
    if _scheduled.setdefault(os.getpid(), token) is token:
        try:
            process.start_thread(_collect)
        except RuntimeError:  # The interpreter is exiting, or has too many threads. The next call tries again.
            _scheduled.clear()


def _collect() -> None:
    global _due_at
    while (left_s := _due_at - _clock.now()) > 0:
        block_thread(left_s)
    _scheduled.clear()
    if gc.isenabled():
        began_s = thread_cpu_seconds()
        completed = _full_collections()
        gc.collect()
        spent_s = thread_cpu_seconds() - began_s
        _due_at = max(_due_at, _clock.now() + spent_s / CPU_SHARE)
        if _full_collections() == completed:  # Another collection is still in progress, so Python has skipped this one.
            collect_later()


def _full_collections() -> int:
    count: int = gc.get_stats()[-1]["collections"]
    return count
