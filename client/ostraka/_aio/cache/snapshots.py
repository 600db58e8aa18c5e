"""Groups the events of a cache's feed, so that each state of the cache is a snapshot.

The shards' events arrive in any order. They are therefore held back until the cache has asked for the position of a
snapshot and has received every event up to it. A range in one shard usually needs none of this.
"""

from collections.abc import Sequence
from math import inf
from typing import Final

from ostraka._protocol.feed.cursor import Cursor
from ostraka._protocol.feed.feed import Batch, Feed
from ostraka._util.clock import Clock
from ostraka.v1.watch_pb2 import Event

SNAPSHOT_INTERVAL_S: Final = 0.05
"""The minimum time between two requests for a snapshot."""


class SnapshotSteps:
    """Takes the batches of a feed, and returns them in steps that each end at a snapshot."""

    def __init__(self, feed: Feed, start: Cursor, clock: Clock) -> None:
        """The feed must have delivered its initial state, whose position is `start`."""
        self._feed = feed
        self._clock = clock
        self._received = start
        """The position up to which events have been taken from the feed."""
        self._held: list[Event] = []
        """The events that no step has returned yet. Those of one key are in order."""
        self._requested_at = -inf

    async def next(self) -> Sequence[Batch]:
        """Return the batches of the next step. Raises the error that ends the feed."""
        if not self._held:
            batches = await self._receive()
            if not self._held or self._feed.is_at_snapshot:
                self._held.clear()
                return batches

        # The feed sends no further request for a shard whose batch has not been taken, so this pause saves requests.
        pause_s = self._requested_at + SNAPSHOT_INTERVAL_S - self._clock.now()
        if pause_s > 0:
            await self._clock.sleep(pause_s)
        self._requested_at = self._clock.now()
        position = await self._feed.snapshot()

        self._hold(self._take())
        while not self._received.has_reached(position):
            self._feed.hurry(position)
            await self._receive()
        return self._release(position)

    async def _receive(self) -> Sequence[Batch]:
        await self._feed.wait()
        batches = self._take()
        self._hold(batches)
        return batches

    def _take(self) -> Sequence[Batch]:
        return [batch for batch in self._feed.take() if isinstance(batch, Batch)]

    def _hold(self, batches: Sequence[Batch]) -> None:
        for batch in batches:
            self._held += batch.events
            self._received = self._received.advanced(batch.start, batch.end, batch.through)

    def _release(self, position: Cursor) -> Sequence[Batch]:
        """Return a batch with the held events that a position includes, and then the progress of each shard."""
        included: list[Event] = []
        later: list[Event] = []
        for event in self._held:
            is_included = position.includes(event.kv.key, event.kv.mod_revision)
            (included if is_included else later).append(event)
        self._held = later

        # Without further events, the keys are the same at the later position, for which a `sync` may be waiting.
        reached = position if later else self._received
        progress = [Batch(start, end, (), revision) for start, end, revision in reached.parts()]
        return [Batch(reached.starts[0], reached.end, included, 0, reached.late, reached.ahead), *progress]
