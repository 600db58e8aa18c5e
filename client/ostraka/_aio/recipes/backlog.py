"""Lets a contender wait far back in a long line, at a cost that does not depend on the length of the line.

Such a contender is in the line like any other, but has not read its predecessors. It puts a *marker*, a key that is
named by its ticket and ends with its lease, and watches only the nearest markers before its own.

Markers only decide when a contender begins to follow the line. A missing one makes a successor do so earlier.
"""

from typing import Any, Final

from ostraka._aio.recipes.line import Line, Place
from ostraka._protocol.key_ranges import next_key
from ostraka._protocol.queue_keys import ID_DIGITS
from ostraka.txn import Delete, Get, Operation, Put

LONG_LINE: Final = 16
"""The number of waiting predecessors beyond which a contender uses markers. Fewer cost less to read and to watch."""
EARLY_TURNS: Final = 2
"""The number of turns before its own at which a contender begins to follow the line, which hides that read."""


class LineIsSplit(Exception):
    """The line spans shards, so revisions cannot identify a contender's predecessors."""


class Backlog:
    """The wait of one contender until few markers precede it. After an error, `wait` can be called again."""

    def __init__(self, line: Line, place: Place, holders_max: int, *, blocks_all: bool) -> None:
        """`holders_max` predecessors with markers keep any contender out, so only one that `blocks_all` puts one."""
        self._line = line
        self._place = place
        self._window = holders_max + EARLY_TURNS
        self._blocks_all = blocks_all
        self._marker = b"%b%0*d" % (line.markers, ID_DIGITS, place.ticket)
        self._joined_at = 0
        self._was_in_one_shard = False

    async def wait(self) -> int:
        """Return the revision at which the contender has joined, or 0 if it has been removed. Raises LineIsSplit."""
        line = self._line
        store = line.store
        self._joined_at = self._joined_at or await self._mark()
        while self._joined_at:
            # The range includes the line, which precedes the markers, so that the position shows its shards.
            end = next_key(self._marker)
            scan = store.range(line.contenders, end, limit=self._window + 1, descending=True, keys_only=True)
            markers = [row.key async for row in scan if row.key.startswith(line.markers)]
            nearest = [key for key in markers if key != self._marker][: self._window]
            assert scan.position is not None

            # Shards never merge, so the line was in one shard at the join too. A later split keeps the revisions.
            is_in_one_shard = len(scan.position.revisions) == 1
            self._was_in_one_shard |= is_in_one_shard
            if not self._was_in_one_shard:
                raise LineIsSplit
            if not is_in_one_shard:
                # A marker in another shard than its lock outlasts the release until its TTL has ended. This delete
                # wakes the successors, so that the whole backlog ends instead of waiting for each marker.
                await store.txn(then=[Delete(self._marker)])
                break
            if len(nearest) < self._window:
                break

            watch = store.watch(nearest[-1], end, after=scan.position, only="delete", ordered=False)
            try:
                deleted = [event.key for event in await watch.poll_revision()]
            finally:
                await watch.close()
            if self._marker in deleted:
                return 0
        return self._joined_at

    async def _mark(self) -> int:
        """Put the marker. Return the revision at which the contender's key was created, or 0 if it is gone."""
        held = self._place.held
        own = Get(held.key)
        operations: list[Operation[Any]] = [own]
        if self._blocks_all:
            operations.append(Put(self._marker, b"", lease=held.id))
        row = (await self._line.store.txn(then=operations))[own]
        return row.create_revision if row else 0
