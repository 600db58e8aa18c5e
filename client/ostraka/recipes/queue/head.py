"""Finds the oldest available jobs of a queue.

A node skips recently deleted keys one by one, so a read from the start of a busy queue is slow. Each kind of `Head`
therefore remembers where most reads can begin.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final, NamedTuple

from ostraka._calls.scan import Scan
from ostraka._codec import prefix_end
from ostraka.position import Position
from ostraka.recipes.queue.keys import CLAIM, ID_DIGITS, Keys
from ostraka.recipes.store import Store
from ostraka.txn import Get, Range
from ostraka.values import KeyValue

SPARE_KEYS: Final = 16
"""The keys that a page has in addition to the expected ones, for the claims that other workers have added."""


class Found(NamedTuple):
    """The result of one read of the head."""

    jobs: list[KeyValue]
    """The first unclaimed jobs that are to be offered."""
    rows: list[KeyValue]
    """All ready and running jobs that the read has passed, and their claims."""
    reached_end: bool
    """Whether the read has passed the last ready job."""


class Head(ABC):
    """Reads the head of one queue. Job ids are represented by their keys, which have the same order.

    `skips` and `must_confirm` depend on the takers that are waiting, so the matcher sets them before each call of
    `available`. It reads `has_delayed` after that call.
    """

    def __init__(self, client: Store, keys: Keys) -> None:
        self._client = client
        self._keys = keys
        self._running_jobs = 0
        """The number of running jobs that the latest read passed. It sizes the next read."""
        self.skips: Callable[[KeyValue], bool] | None = None
        """Selects unclaimed jobs that are not to be offered."""
        self.must_confirm: Callable[[], bool] = lambda: True
        """Called when an unconfirmed read has found no job. It returns whether a linearizable read must follow."""
        self.has_delayed: bool | None = None
        """Whether the queue has delayed jobs, or None if the latest call of `available` has not found out."""

    @abstractmethod
    async def available(self, wanted: int) -> list[KeyValue] | Position:
        """Return up to `wanted` of the oldest unclaimed jobs, or the position at which there are none."""

    @abstractmethod
    def include(self, job_id: int) -> None:
        """Make the next read find a job that has returned to its place."""

    def _page_size(self, wanted: int) -> int:
        # A running job has two keys: its own and its claim.
        return 2 * self._running_jobs + wanted + SPARE_KEYS

    def _id_of(self, key: bytes) -> bytes:
        """Return the part of a job's or a claim's key that no move changes."""
        return key[: len(self._keys.jobs) + ID_DIGITS]

    async def _read(self, scan: Scan, end: bytes, wanted: int) -> Found:
        """Find the first unclaimed jobs with a scan that ends at the key `end`, and update `has_delayed`."""
        jobs = list[KeyValue]()
        rows = list[KeyValue]()
        later = self._keys.later
        running = 0
        has_delayed = False

        # One job more than wanted is read, because the claim of a page's last job may begin the next page.
        while len(jobs) <= wanted and not scan.ended and not has_delayed:
            for row in await scan.page():
                if row.key >= later:
                    has_delayed = True
                    break

                rows.append(row)
                if row.key.endswith(CLAIM):
                    # A claim directly follows its job, which therefore turns out to be running.
                    if jobs and jobs[-1].key + CLAIM == row.key:
                        jobs.pop()
                        running += 1
                elif self.skips is None or not self.skips(row):
                    jobs.append(row)

        # Delayed jobs sort after all ready ones, so a scan that extends into their keys has seen every ready job.
        reached_end = end > later and (scan.ended or has_delayed)
        if reached_end:
            self.has_delayed = has_delayed
        self._running_jobs = running
        return Found(jobs[:wanted], rows, reached_end)


class FloorHead(Head):
    """The head for a client, which usually needs one round trip.

    Most reads begin at the *floor*, the oldest job that the previous read found. A slow `put` can still add a job below
    the floor, so these reads return only jobs up to the *horizon*: an id that had been assigned when the latest full
    read began. Every job that must precede such a job was added before that read, and is therefore not below the floor.
    """

    def __init__(self, client: Store, keys: Keys) -> None:
        super().__init__(client, keys)
        self._floor = b""
        self._horizon: bytes | None = None
        """The highest id that a read from the floor may return, or None if the next read must be a full one."""
        self._assigned = b""
        """The highest id that is known to have been assigned."""
        self._is_queue_short = False
        """Whether the latest read has passed the last ready job."""

    def include(self, job_id: int) -> None:
        self._floor = min(self._floor, self._keys.job(job_id))

    async def available(self, wanted: int) -> list[KeyValue] | Position:
        self.has_delayed = None
        jobs = await self._read_from_floor(wanted)
        if jobs:
            return jobs
        return await self._read_from_start(wanted)

    async def _read_from_floor(self, wanted: int) -> list[KeyValue]:
        """Return the first unclaimed jobs between the floor and the horizon."""
        if self._horizon is None or self._floor >= self._horizon:
            return []
        jobs, _ = await self._read_and_move_floor(self._floor, prefix_end(self._horizon), wanted)
        return jobs

    async def _read_from_start(self, wanted: int) -> list[KeyValue] | Position:
        """Make a full read, and choose the horizon for the following reads. The result is that of `available`."""
        while True:
            # The counter gives the most distant horizon. A short queue needs a full read each time anyway, so it saves
            # that request.
            if not self._is_queue_short:
                await self._read_counter()
            assigned_before = self._assigned

            self._horizon = None  # If this read fails or finds nothing, the next one is a full read too.
            jobs, scan = await self._read_and_move_floor(self._keys.jobs, self._keys.end, wanted)
            assert scan.position is not None
            if not jobs:
                return scan.position
            self._assigned = max(assigned_before, jobs[-1].key)

            # A read of one shard is atomic. A read of several shards can find a new job but miss an older one, so only
            # the jobs whose ids were assigned before that read are known to be in order.
            is_atomic = len(scan.position.revisions) == 1
            horizon = self._assigned if is_atomic else assigned_before
            in_order = [job for job in jobs if job.key <= horizon]
            if not in_order:
                continue  # `_assigned` now includes these jobs, so the next iteration can return them.

            if not self._is_queue_short:
                self._horizon = horizon
            return in_order

    async def _read_counter(self) -> None:
        """Raise `_assigned` to the latest id. The same request looks for a delayed job, and sets `has_delayed`."""
        counter = Get(self._keys.counter)
        later = Range(prefix=self._keys.later, limit=1, keys_only=True, without_count=True)
        found = await self._client.txn(then=[counter, later])

        self.has_delayed = bool(found[later].kvs)
        row = found[counter]
        if row:
            self._assigned = max(self._assigned, self._keys.after_job(int(row.value)))

    async def _read_and_move_floor(self, start: bytes, end: bytes, wanted: int) -> tuple[list[KeyValue], Scan]:
        """Return the first unclaimed jobs in a key range, and move the floor to the first job in it."""
        scan = self._client.range(start, end, page_size=self._page_size(wanted), keys_only=True)
        found = await self._read(scan, end, wanted)
        self._floor = self._id_of(found.rows[0].key) if found.rows else end
        self._is_queue_short = found.reached_end
        return found.jobs, scan
