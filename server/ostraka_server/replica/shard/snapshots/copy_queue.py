"""Limits the snapshots that a node receives, so that copying a whole cluster does not slow down requests."""

from collections.abc import Callable
from functools import partial
from itertools import islice

from ostraka._util.clock import Clock
from ostraka_server.replica.shard.snapshots.window import ChunkWindow

COPIES_MAX = 2
"""The number of learners on one node that request a snapshot at the same time."""

TURN_S = 15.0
"""A copy that makes no progress for this long moves to the end of the queue."""

type Copy = Callable[[], object]
"""Identifies a copy, and is called when its turn has come."""


class CopyQueue:
    """The learners of one node that need a snapshot, in order, and the bandwidth that all its transfers share."""

    def __init__(
        self, bytes_per_s: float, clock: Clock, round_trip_to: Callable[[str], float | None] = lambda _: None
    ) -> None:
        """Create the queue. `bytes_per_s` is the setting `placement.copy_bytes_per_s`, which limits only learners."""
        self._bytes_per_s = bytes_per_s
        self._clock = clock
        self._progressed_at: dict[Copy, float] = {}
        """The queue, with the time of each copy's last progress. The first `COPIES_MAX` copies have their turn."""
        self._busy_until = clock.now()
        """The time by which the rate limit has allowed all bytes that were received so far."""
        self._round_trip_to = round_trip_to
        self._windows: dict[str, ChunkWindow] = {}

    def window(self, node: str) -> ChunkWindow:
        """Return the window that the transfers from a node share. A window without transfers is discarded."""
        self._windows = {name: window for name, window in self._windows.items() if window.is_used}
        return self._windows.setdefault(node, ChunkWindow(partial(self._round_trip_to, node)))

    def request_turn(self, copy: Copy) -> bool:
        """Return whether a copy may request its snapshot now.

        This adds a new copy to the queue, and moves one to the end if it has made no progress for `TURN_S`.
        """
        now = self._clock.now()
        progressed_at = self._progressed_at.setdefault(copy, now)
        if copy in self._active and now >= progressed_at + TURN_S:
            self.remove(copy)
            self._progressed_at[copy] = now
        return copy in self._active

    def remove(self, copy: Copy) -> None:
        """Remove a copy if it is in the queue, and start the next one."""
        before = self._active
        self._progressed_at.pop(copy, None)
        for following in self._active:
            if following not in before:
                self._progressed_at[following] = self._clock.now()
                following()

    async def throttle(self, copy: Copy, received_bytes: int) -> None:
        """Record that a copy has received a chunk, and wait until it may request the next one."""
        now = self._clock.now()
        duration_s = received_bytes / self._bytes_per_s
        self._busy_until = max(self._busy_until + duration_s, now)  # The time that the chunk took to arrive counts.
        if copy in self._progressed_at:
            self._progressed_at[copy] = self._busy_until
        if self._busy_until > now:
            await self._clock.sleep(self._busy_until - now)

    @property
    def _active(self) -> list[Copy]:
        return list(islice(self._progressed_at, COPIES_MAX))
