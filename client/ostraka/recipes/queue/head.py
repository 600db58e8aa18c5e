"""Finds the oldest available jobs of a queue.

A node skips recently deleted keys one by one, so a read from the start of a busy queue is slow. Each kind of `Head`
therefore remembers where most reads can begin.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final, NamedTuple

from ostraka._calls.scan import Scan
from ostraka._shared.key_ranges import prefix_end
from ostraka.position import Position
from ostraka.recipes.queue.keys import CLAIM, ID_DIGITS, Keys
from ostraka.recipes.store import Store
from ostraka.txn import Get, Range
from ostraka.values import KeyValue

SPARE_KEYS: Final = 16
"""The keys that a page has in addition to the expected ones, for the claims that other workers have added."""


class Demand(NamedTuple):
    """Describes the jobs that the waiting takers need."""

    wanted: int
    """The maximum number of jobs."""
    skips: Callable[[KeyValue], bool] | None
    """Selects unclaimed jobs that are not to be offered."""
    on_unconfirmed_miss: Callable[[], None]
    """Called when a read that may be stale has found no job."""
    must_confirm: bool
    """Whether a linearizable read must follow such a read."""


class Offer(NamedTuple):
    """The result of `Head.available`."""

    jobs: list[KeyValue]
    """The oldest unclaimed jobs."""
    has_delayed: bool | None
    """Whether the queue has delayed jobs, or None if the reads have not shown that."""
    empty_at: Position | None = None
    """The position of the read if it has found no job, and otherwise None."""


class Found(NamedTuple):
    """The result of one read of the head."""

    jobs: list[KeyValue]
    """The first unclaimed jobs that are to be offered."""
    rows: list[KeyValue]
    """All ready and running jobs that the read has passed, and their claims."""
    has_delayed: bool | None
    """Whether the queue has delayed jobs, or None if the read has not passed the last ready job."""


class Head(ABC):
    """Reads the head of one queue. Job ids are represented by their keys, which have the same order."""

    def __init__(self, client: Store, keys: Keys) -> None:
        self._client = client
        self._keys = keys
        self._running_jobs = 0
        """The number of running jobs that the latest read passed. It sizes the next read."""

    @abstractmethod
    async def available(self, demand: Demand) -> Offer:
        """Return the oldest unclaimed jobs, or the position at which there are none."""

    @abstractmethod
    def include(self, job_id: int) -> None:
        """Make the next read find a job that has returned to its place."""

    def _page_size(self, wanted: int) -> int:
        # A running job has two keys: its own and its claim.
        return 2 * self._running_jobs + wanted + SPARE_KEYS

    def _id_of(self, key: bytes) -> bytes:
        """Return the part of a job's or a claim's key that no move changes."""
        return key[: len(self._keys.jobs) + ID_DIGITS]

    async def _read(self, scan: Scan, end: bytes, demand: Demand) -> Found:
        """Find the first unclaimed jobs with a scan that ends at the key `end`."""
        jobs = list[KeyValue]()
        rows = list[KeyValue]()
        later = self._keys.later
        running = 0
        has_delayed = False

        # One job more than wanted is read, because the claim of a page's last job may begin the next page.
        while len(jobs) <= demand.wanted and not scan.ended and not has_delayed:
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
                elif demand.skips is None or not demand.skips(row):
                    jobs.append(row)

        # Delayed jobs sort after all ready ones, so a scan that extends into their keys has seen every ready job.
        reached_end = end > later and (scan.ended or has_delayed)
        self._running_jobs = running
        return Found(jobs[: demand.wanted], rows, has_delayed if reached_end else None)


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

    async def available(self, demand: Demand) -> Offer:
        jobs = await self._read_from_floor(demand)
        if jobs:
            return Offer(jobs, has_delayed=None)  # That read ends before the delayed jobs.
        return await self._read_from_start(demand)

    async def _read_from_floor(self, demand: Demand) -> list[KeyValue]:
        """Return the first unclaimed jobs between the floor and the horizon."""
        if self._horizon is None or self._floor >= self._horizon:
            return []
        found, _ = await self._read_and_move_floor(self._floor, prefix_end(self._horizon), demand)
        return found.jobs

    async def _read_from_start(self, demand: Demand) -> Offer:
        """Make a full read, and choose the horizon for the following reads."""
        has_delayed: bool | None = None
        while True:
            # The counter gives the most distant horizon. A short queue needs a full read each time anyway, so it saves
            # that request.
            if not self._is_queue_short:
                has_delayed = await self._read_counter()
            assigned_before = self._assigned

            self._horizon = None  # If this read fails or finds nothing, the next one is a full read too.
            found, scan = await self._read_and_move_floor(self._keys.jobs, self._keys.end, demand)
            assert scan.position is not None
            if found.has_delayed is not None:
                has_delayed = found.has_delayed
            jobs = found.jobs
            if not jobs:
                return Offer([], has_delayed, empty_at=scan.position)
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
            return Offer(in_order, has_delayed)

    async def _read_counter(self) -> bool:
        """Raise `_assigned` to the latest id. Return whether there is a delayed job, which the same request reads."""
        counter = Get(self._keys.counter)
        later = Range(prefix=self._keys.later, limit=1, keys_only=True, without_count=True)
        found = await self._client.txn(then=[counter, later])

        row = found[counter]
        if row:
            self._assigned = max(self._assigned, self._keys.after_job(int(row.value)))
        return bool(found[later].kvs)

    async def _read_and_move_floor(self, start: bytes, end: bytes, demand: Demand) -> tuple[Found, Scan]:
        """Return the first unclaimed jobs in a key range, and move the floor to the first job in it."""
        scan = self._client.range(start, end, page_size=self._page_size(demand.wanted), keys_only=True)
        found = await self._read(scan, end, demand)
        self._floor = self._id_of(found.rows[0].key) if found.rows else end
        self._is_queue_short = found.has_delayed is not None
        return found, scan
