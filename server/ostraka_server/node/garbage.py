"""Keeps the garbage collector's pauses short while thousands of clients have streams."""

import gc
from collections.abc import Callable

from ostraka._util.clock import Clock

MANY_STREAMS = 500
INTERVAL_S = 0.25


class StreamAging:
    """Moves young objects to the oldest generation in small batches while many streams are open.

    A stream has about 150 objects, and the node is paused while the collector scans the young ones. Python starts a
    collection only when the total number of objects grows, so after a reconnection of all clients, millions could be
    young. Scanning them would take longer than the election timeout.
    """

    def __init__(self, clock: Clock, open_streams: Callable[[], int]) -> None:
        """Check the number of `open_streams` periodically until `close`."""
        self._clock = clock
        self._open_streams = open_streams
        self._check()

    def close(self) -> None:
        """Stop checking."""
        self._timer.cancel()

    def _check(self) -> None:
        if self._open_streams() >= MANY_STREAMS:
            gc.collect(1)
        self._timer = self._clock.call_at(self._clock.now() + INTERVAL_S, self._check)
