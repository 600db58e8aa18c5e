"""Finds the oldest available jobs of a queue.

A node skips recently deleted keys one by one, so a read from the start of a busy queue is slow. Most reads therefore
begin at the *floor*, the oldest job that the previous read found. A slow `put` can still add a job below the floor, so
these reads return only jobs up to the *horizon*: an id that had been assigned when the latest full read began. Every
job that must precede such a job was added before that read, and is therefore not below the floor.
"""

from __future__ import annotations

from typing import Final

from ostraka._calls.scan import Scan
from ostraka._codec import prefix_end
from ostraka.position import Position
from ostraka.recipes.queue_claims import CLAIM, Keys
from ostraka.recipes.store import Store

SPARE_KEYS: Final = 16
"""The keys that a page has in addition to the expected ones, for the claims that other workers have added."""


class Head:
    """Reads the head of one queue. Job ids are represented by their keys, which have the same order."""

    def __init__(self, client: Store, keys: Keys) -> None:
        self._client = client
        self._keys = keys
        self._floor = self._horizon = b""
        self._assigned = b""
        """The highest id that is known to have been assigned."""
        self._claimed = 0
        """The number of claimed jobs that the latest read passed. It sizes the next read."""

    async def available(self, wanted: int) -> list[bytes] | Position:
        """Return the keys of up to `wanted` of the oldest unclaimed jobs, or the position at which there are none."""
        if self._floor < self._horizon:
            jobs, _ = await self._read(self._floor, prefix_end(self._horizon), wanted)
            if jobs:
                return jobs
        while True:
            horizon, self._horizon = self._assigned, b""
            jobs, scan = await self._read(self._keys.jobs, prefix_end(self._keys.jobs), wanted)
            assert scan.position is not None
            if not jobs:
                return scan.position
            if len(scan.position.revisions) == 1:  # A read of one shard is atomic, so it has missed no older job.
                horizon = max(horizon, jobs[-1])
            self._assigned = max(self._assigned, jobs[-1])
            if not scan.ended and (counter := await self._client.get(self._keys.counter)):
                self._assigned = max(self._assigned, self._keys.job(int(counter.value)))
            if jobs := [job for job in jobs if job <= horizon]:
                self._horizon = horizon if not scan.ended else b""  # A short queue needs a full read each time anyway.
                return jobs

    async def _read(self, start: bytes, end: bytes, wanted: int) -> tuple[list[bytes], Scan]:
        """Return the first unclaimed jobs in a key range, and move the floor to the first job in it."""
        scan = self._client.range(start, end, page_size=2 * self._claimed + wanted + SPARE_KEYS, keys_only=True)
        jobs, floor, claimed = list[bytes](), b"", 0
        while len(jobs) <= wanted and not scan.ended:
            for row in await scan.page():
                floor = floor or row.key
                if not row.key.endswith(CLAIM):
                    jobs.append(row.key)
                elif jobs and jobs[-1] + CLAIM == row.key:
                    jobs.pop()
                    claimed += 1
        self._floor, self._claimed = floor or end, claimed
        return jobs[:wanted], scan  # The last key of a page is cut off, because its claim may follow.
