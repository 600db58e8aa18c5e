"""Keeps the garbage collector's pauses short while thousands of clients open streams."""

from __future__ import annotations

import gc
from collections.abc import Callable

from ostraka.clock import Clock

STREAMS_PER_COLLECTION = 500
CHECK_INTERVAL_S = 0.25


class StreamAging:
    """Moves the objects of new streams to the oldest generation in small batches.

    A stream has up to 200 objects, and the node is paused while the collector scans the young ones. Python starts a
    collection only when the total number of objects grows, so after a reconnection of all clients, millions could be
    young. Scanning them would take longer than the election timeout.
    """

    def __init__(self, clock: Clock, streams_started: Callable[[], int]) -> None:
        """Check the counter `streams_started` periodically until `close`."""
        self._clock, self._streams_started = clock, streams_started
        self._aged = 0
        self._check()

    def close(self) -> None:
        """Stop checking."""
        self._timer.cancel()

    def _check(self) -> None:
        if (started := self._streams_started()) >= self._aged + STREAMS_PER_COLLECTION:
            self._aged = started
            gc.collect(1)
        self._timer = self._clock.call_at(self._clock.now() + CHECK_INTERVAL_S, self._check)
