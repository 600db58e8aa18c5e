"""Reads the head of a queue on the node that dispatches it, at a cost that does not depend on the running jobs."""

from __future__ import annotations

from collections.abc import Sequence

from ostraka._client.base import core_of
from ostraka._codec import position_of
from ostraka.errors import Compacted, FutureRevision, InvalidRequest
from ostraka.position import Position
from ostraka.recipes.queue.head import Demand, Found, Head, Offer
from ostraka.recipes.queue.keys import CLAIM, NEW_JOB_VERSION, Keys
from ostraka.v1.common_pb2 import SERIALIZABLE
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import RangeRequest
from ostraka.v1.watch_pb2 import ChangesRequest, Event
from ostraka.values import KeyValue
from ostraka_server.queues.clients import LocalClient


class CursorHead(Head):
    """Begins each read at the *cursor*: a key below which no job was available at the position of the previous read.

    The changes since that position show whether a job has become available below the cursor, which then moves back. The
    result is that of a read from the start. This takes three requests, which is cheap only on a node.
    """

    def __init__(self, client: LocalClient, keys: Keys) -> None:
        super().__init__(client, keys)
        self._client: LocalClient = client
        self._cursor = keys.jobs
        self._position: Position | None = None
        self._last_seen_job = b""
        """The key of a job that the previous read has seen. All jobs with lower ids had been added by then."""

    def include(self, job_id: int) -> None:
        """Do nothing, because the changes show the job."""

    async def available(self, demand: Demand) -> Offer:
        """Return the first available jobs in order, or else a position at which there is none."""
        # A stale state of one shard still has its jobs in order, so the local replica is tried first. Only the current
        # state can prove that no job is available.
        local = await self._local_position()
        if local is not None:
            found = await self._read_at(local, demand)
            if found.jobs:
                return Offer(found.jobs, found.has_delayed)
            demand.on_unconfirmed_miss()
            if not demand.must_confirm:
                return Offer([], found.has_delayed, empty_at=local)

        while True:
            position = await self._read_position(RangeRequest())
            found = await self._read_at(position, demand)
            jobs = found.jobs
            if not jobs:
                return Offer([], found.has_delayed, empty_at=position)

            # A position that spans shards can include a job but miss an older one. Only the jobs up to one that an
            # earlier position included are therefore known to be in order. If there are none, the loop reads again.
            seen_before = self._last_seen_job
            self._last_seen_job = jobs[-1].key
            if len(position.revisions) != 1:
                jobs = [job for job in jobs if job.key <= seen_before]
            if jobs:
                return Offer(jobs, found.has_delayed)

    async def _read_at(self, position: Position, demand: Demand) -> Found:
        """Return the available jobs at `position`, and advance the cursor."""
        start = await self._start_at(position)
        end = self._keys.end
        size = self._page_size(demand.wanted)
        revision = position.revision_of_range(start, end) or position  # A number is cheaper to read at.
        scan = self._client.range(start, end, page_size=size, keys_only=True, revision=revision, serializable=True)
        found = await self._read(scan, end, demand)
        self._cursor = self._cursor_after(found.rows) or start
        self._position = position
        return found

    async def _local_position(self) -> Position | None:
        """Return the position of this node's replica without asking other nodes, or None if the queue spans shards."""
        if self._position is None or len(self._position.revisions) > 1:
            return None
        # With `min_revision`, the read waits for the cross-shard transactions that change the queue.
        request = RangeRequest(strength=SERIALIZABLE, min_revision=self._position.revisions[0])
        try:
            position = await self._read_position(request)
        except (InvalidRequest, FutureRevision):  # The shard has been split, or a recovery has lost revisions.
            return None
        return position if len(position.revisions) == 1 else None

    async def _read_position(self, request: RangeRequest) -> Position:
        """Return the position of the queue's shards, with the consistency that `request` asks for. It reads no row."""
        request.key = self._keys.jobs
        request.range_end = self._keys.end
        request.count_only = True
        request.without_count = True
        reply = await core_of(self._client).query(Command(range=request), request.key)
        return position_of(reply.range, request)

    async def _start_at(self, position: Position) -> bytes:
        """Return a key below which no job is available at `position`."""
        try:
            events = await self._changes_below_cursor(position)
        except (Compacted, FutureRevision):
            events = None
        if events is None:
            return self._keys.jobs

        # A job becomes available when it is added, or when its claim is deleted without it.
        deleted = {event.kv.key for event in events if event.kind == Event.DELETE}
        released = [key for key in deleted if key.endswith(CLAIM) and key.removesuffix(CLAIM) not in deleted]
        created = [event.kv.key for event in events if event.kv.version == NEW_JOB_VERSION]
        added = [key for key in created if not key.endswith(CLAIM)]
        return min([self._cursor, *map(self._id_of, released + added)])

    async def _changes_below_cursor(self, position: Position) -> list[Event] | None:
        """Return the changes up to `position`, or None if there are too many or a shard has been split."""
        starts = _starts(position)
        if self._position is None or _starts(self._position) != starts:
            return None

        events: list[Event] = []
        ends = *starts[1:], self._keys.end
        for start, end, after, until in zip(starts, ends, self._position.revisions, position.revisions, strict=True):
            if start >= self._cursor or after == until:
                continue
            if after > until:  # A recovery has lost revisions.
                return None
            request = ChangesRequest(key=start, range_end=min(end, self._cursor), after=after, until=until)
            request.continuing = True  # The limit on watches must not stop a queue.
            reply = await core_of(self._client).query(Command(changes=request), start)
            changes = reply.changes
            if changes.end or changes.through < until:  # The shard has been split, or the changes exceed one page.
                return None
            events += changes.events
        return events

    def _cursor_after(self, rows: Sequence[KeyValue]) -> bytes | None:
        """Return the id of the first unclaimed job among the rows, or else of the last row."""
        if not rows:
            return None
        keys = {row.key for row in rows}
        unclaimed = (row for row in rows if not row.key.endswith(CLAIM) and row.key + CLAIM not in keys)
        row = next(unclaimed, rows[-1])
        return self._id_of(row.key)


def _starts(position: Position) -> list[bytes]:
    return [part.start for part in position.wire.parts]
