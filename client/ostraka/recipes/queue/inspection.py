"""Lists, counts, retries and deletes the jobs of a queue, for programs and for the command line.

A job's state follows from the place of its key. These are the ranges of `Keys`, in key order:

    failed    The failed jobs, by id.
    jobs      The ready and the running jobs, by id. A job is running if the key of its *claim* directly follows it.
    later     The delayed jobs, by the time at which they are due.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, Literal, NamedTuple, cast, get_args
from urllib.parse import unquote_to_bytes

from ostraka._calls.scan import PAGE_KEYS
from ostraka._client.base import core_of
from ostraka._shared.json_values import parse_json
from ostraka._shared.key_ranges import next_key, prefix_end
from ostraka._shared.recipe_keys import QUEUES
from ostraka._shared.unix_time import datetime_of
from ostraka.errors import AnswerLost, NotUpgraded, OutcomeUnknown, Retryable
from ostraka.position import Position
from ostraka.recipes.queue.cluster_time import estimate_ms, read_ms
from ostraka.recipes.queue.combiner import Combiner
from ostraka.recipes.queue.keys import CLAIM, ID_DIGITS, NEW_JOB_VERSION, Entry, Keys, holder_of
from ostraka.recipes.queue.moves import Mover, Policy, all_of
from ostraka.recipes.queue.puts import PutCall
from ostraka.recipes.store import Store
from ostraka.txn import Delete, Txn, absent, version
from ostraka.values import KeyValue, _unpickled_with_defaults

__all__ = ["JobInfo", "QueueStats"]

State = Literal["ready", "running", "delayed", "failed"]
STATES: Final[tuple[State, ...]] = get_args(State)
CHANGED_TOGETHER: Final = 200
"""The number of jobs that are retried or deleted concurrently. More would delay the requests of the workers."""

Progress = Callable[[int], None]
"""A function that receives the number of jobs in each page that has been processed."""


@_unpickled_with_defaults
@dataclass(frozen=True, slots=True)
class JobInfo:
    """A description of a job, as `Queue.jobs` and `Queue.job` return it. Available since 0.4."""

    id: int
    """The number that `Queue.put` returned."""
    state: Literal["ready", "running", "delayed", "failed"]
    """A delayed job that is due stays delayed until a worker calls `take`."""
    value: bytes = field(repr=False)
    """The content of the job."""
    deliveries: int
    """The number of times that the job has been claimed."""
    attempts: int
    """The number of those deliveries that count toward `max_deliveries`."""
    key: bytes | None
    """The deduplication key, if the job has one."""
    time: datetime | None
    """When the job became ready, is due or failed. It is None if a client or a cluster of 0.3 did not record it."""
    error: str | None
    """The last error of a delayed or failed job, as one printable line of at most 1,000 characters."""
    worker: str | None = None
    """The `host:pid` of the worker that holds a running job, unless its SDK is older. Available since 0.5."""

    @property
    def text(self) -> str:
        """The content of the job, decoded as UTF-8."""
        return self.value.decode()

    def json(self) -> Any:
        """Return the content of the job, parsed as JSON. Raises ValueError if it is not valid JSON."""
        return parse_json(self.value)


@dataclass(frozen=True, slots=True)
class QueueStats:
    """The number of a queue's jobs in each state, as `Queue.stats` returns it. Available since 0.4."""

    ready: int
    """The jobs that wait for a worker."""
    running: int
    """The jobs that a worker has claimed."""
    delayed: int
    """The jobs that wait for a delay or a backoff."""
    failed: int
    """The jobs that have reached `max_deliveries`, or for which `Job.fail` was called."""
    oldest_age: float | None
    """The seconds since the oldest unfinished job became due, or None if there is none or its age is unknown."""


class _Found(NamedTuple):
    """A job as it was read."""

    state: State
    row: KeyValue
    claim: bytes = b""
    """The value of a running job's claim, if values were read."""


async def names(client: Store) -> list[bytes]:
    """Return the names of all queues, with one read for each."""
    start = QUEUES
    found = []
    while rows := await client.range(start, prefix_end(QUEUES), page_size=1, keys_only=True).page():
        escaped, slash, _ = rows[0].key.removeprefix(QUEUES).partition(b"/")
        if escaped and slash:
            found.append(unquote_to_bytes(escaped))

        # The next read skips the rest of this queue. A key without a slash belongs to no queue.
        start = prefix_end(QUEUES + escaped + slash) if slash else next_key(rows[0].key)
    return sorted(found)


class Inspector:
    """Reads and changes the jobs of one queue without claiming them. Each request has the client's timeout."""

    def __init__(self, client: Store, name: bytes, progress: Progress = lambda jobs: None) -> None:
        self._client = client
        self._keys = Keys(name)
        self._progress = progress
        self._mover = Mover(client, self._keys, Policy())

    async def stats(self) -> QueueStats:
        """Count the jobs in each state."""
        counts = Counter[State]()
        oldest_ms = dict[State, int]()
        async for page in self._pages(None, keys_only=True):
            for state, row, _ in page:
                counts[state] += 1
                if state == "failed":
                    continue
                time_ms = self._keys.entry(row.key).time_ms
                if time_ms:
                    oldest_ms[state] = min(time_ms, oldest_ms.get(state, time_ms))

        age = await self._age_of_oldest(oldest_ms) if oldest_ms else None
        return QueueStats(counts["ready"], counts["running"], counts["delayed"], counts["failed"], age)

    async def _age_of_oldest(self, oldest_ms: dict[State, int]) -> float | None:
        """Return the seconds since the oldest job became due, given the earliest time of the jobs in each state."""
        core = core_of(self._client)
        try:
            now_ms = await read_ms(core, core.timeout)
        except (NotUpgraded, Retryable):  # The counts are useful even if the time is unknown.
            return None

        due_ms = [time_ms for state, time_ms in oldest_ms.items() if state != "delayed" or time_ms <= now_ms]
        return max(0, now_ms - min(due_ms)) / 1000 if due_ms else None

    async def jobs(self, state: State | None, limit: int | None) -> list[JobInfo]:
        """Describe the first jobs in one state, or in any."""
        if limit is not None and limit < 1:
            raise ValueError(f"limit must be at least 1, or None for all jobs; got {limit}")

        found: list[JobInfo] = []
        page_size = min(limit or PAGE_KEYS, PAGE_KEYS) + 1  # `_pages` may hold the last job of a page back.
        async for page in self._pages(state, size=page_size):
            wanted = page if limit is None else page[: limit - len(found)]
            found += await self._describe(wanted)
            if len(found) == limit:
                break
        return found

    async def job(self, job_id: int) -> JobInfo | None:
        """Describe one job."""
        found = await self._find(job_id)
        if found is None:
            return None
        (info,) = await self._describe([found])
        return info

    async def retry(self, job_id: int) -> bool:
        """Make a failed or delayed job ready, and return whether it was in one of these states."""
        # The job is looked up again if it has changed between the read and the write.
        while (found := await self._find(job_id)) and found.state in ("failed", "delayed"):
            if await self._retry(found.state, found.row):
                return True
        return False

    async def delete(self, job_id: int) -> bool:
        """Delete a job unless it is running, and return whether it was deleted."""
        while (found := await self._find(job_id)) and found.state != "running":
            if await self._delete(Combiner(self._client), found.state, found.row):
                return True
        return False

    async def retry_failed(self) -> int:
        """Make the jobs ready that are failed now, and return their number."""
        count = 0
        async for page in self._pages("failed", size=CHANGED_TOGETHER):
            count += sum(await all_of(self._retry(job.state, job.row) for job in page))
        return count

    async def purge(self, state: State) -> int:
        """Delete the jobs that are in a state now, and return their number."""
        if state not in ("ready", "delayed", "failed"):
            raise ValueError(f"state must be 'ready', 'delayed' or 'failed'; got {state!r:.100}")
        count = 0
        combiner = Combiner(self._client)
        async for page in self._pages(state, keys_only=True, size=CHANGED_TOGETHER):
            count += sum(await all_of(self._delete(combiner, job.state, job.row) for job in page))
        return count

    async def _pages(
        self, state: State | None, *, keys_only: bool = False, size: int = PAGE_KEYS
    ) -> AsyncIterator[list[_Found]]:
        """Yield the jobs of one snapshot in key order: failed, then ready or running, then delayed."""
        if state not in (*STATES, None):
            raise ValueError(f"state must be 'ready', 'running', 'delayed', 'failed' or None; got {state!r:.100}")

        start, end = self._range_of(state)
        scan = self._client.range(start, end, page_size=size, keys_only=keys_only)
        held_back: list[KeyValue] = []
        while read := await scan.page():
            rows = held_back + read

            # The last job of a page waits for the next page, which may begin with its claim.
            may_have_claim = not scan.ended and not rows[-1].key.endswith(CLAIM)
            held_back = [rows.pop()] if may_have_claim else []

            page = [job for job in self._with_states(rows) if state in (None, job.state)]
            yield page
            self._progress(len(page))

    def _range_of(self, state: State | None) -> tuple[bytes, bytes]:
        """Return the key range of the jobs in a state, or of all jobs. Ready and running jobs share their range."""
        keys = self._keys
        if state is None:
            return keys.failed, keys.end
        prefix = {"failed": keys.failed, "ready": keys.jobs, "running": keys.jobs, "delayed": keys.later}[state]
        return prefix, prefix_end(prefix)

    def _with_states(self, rows: list[KeyValue]) -> list[_Found]:
        """Return the jobs among consecutive rows. A claim directly follows its job, and makes that a running one."""
        keys = self._keys
        jobs = list[_Found]()
        for row in rows:
            if row.key.endswith(CLAIM):
                if jobs and jobs[-1].row.key + CLAIM == row.key:
                    jobs[-1] = _Found("running", jobs[-1].row, row.value)
            elif row.key < keys.jobs:
                jobs.append(_Found("failed", row))
            elif row.key < keys.later:
                jobs.append(_Found("ready", row))
            else:
                jobs.append(_Found("delayed", row))
        return jobs

    async def _find(self, job_id: int) -> _Found | None:
        """Look a job up in one snapshot, so that it cannot move past the search."""
        client = self._client
        keys = self._keys
        padded = Entry(job_id).encode()
        if job_id < 1 or len(padded) > ID_DIGITS:
            return None

        # This read only establishes the snapshot.
        first = client.range(keys.failed, keys.end, page_size=1, keys_only=True)
        await first.page()
        snapshot = cast("Position", first.position)

        for prefix in (keys.failed + padded, keys.jobs + padded):
            rows = [row async for row in client.range(prefix=prefix, revision=snapshot, keys_only=False)]
            found = self._with_states(rows)
            if found:
                return found[0]

        # Delayed jobs are sorted by their time, so they must be searched. Each key ends with the id.
        scan = client.range(keys.later, keys.end, revision=snapshot, keys_only=True)
        while rows := await scan.page():
            for row in rows:
                if row.key.endswith(padded):
                    with_value = await client.get(row.key, revision=snapshot)
                    return _Found("delayed", cast("KeyValue", with_value))
            self._progress(len(rows))
        return None

    async def _describe(self, jobs: list[_Found]) -> list[JobInfo]:
        """Describe jobs, after reading the last error of those that can have one."""
        keys = self._keys
        # The counts in a key exclude the claims on that key itself, each of which has raised its version by one.
        entries = [keys.entry(job.row.key).delivered(job.row.version - NEW_JOB_VERSION) for job in jobs]
        error_keys = [
            keys.error(entry.id)
            for job, entry in zip(jobs, entries, strict=True)
            if entry.deliveries and job.state in ("delayed", "failed")
        ]
        errors = {row.key: row.text for row in await self._client.get_many(error_keys) if row}

        return [
            JobInfo(
                id=entry.id,
                state=job.state,
                value=job.row.value,
                deliveries=entry.deliveries,
                attempts=entry.attempts,
                key=entry.key or None,
                time=datetime_of(entry.time_ms) if entry.time_ms else None,
                error=errors.get(keys.error(entry.id)) or None,
                worker=holder_of(job.claim) or None,
            )
            for job, entry in zip(jobs, entries, strict=True)
        ]

    async def _retry(self, state: State, job: KeyValue) -> bool:
        """Make a failed or delayed job ready. Return False if it has changed since it was read."""
        entry = self._keys.entry(job.key)._replace(time_ms=estimate_ms(core_of(self._client)))
        if state == "delayed":
            return await self._mover.make_ready(job, entry)

        # A failed job has freed its deduplication key, and gets it back only if it is still free.
        entry = entry._replace(attempts=0, interruptions=0, deaths=0)
        call = PutCall(self._client, None)
        if entry.key:
            holder, guards = await call.holder(self._keys, entry.key)
            if holder is None and await self._mover.make_ready(job, entry, guards):
                return True
        return await self._mover.make_ready(job, entry._replace(key=b""))  # A newer job keeps the deduplication key.

    async def _delete(self, combiner: Combiner, state: State, job: KeyValue) -> bool:
        """Delete a job and the keys that belong to it. Return False if it has changed or is claimed."""
        keys = self._keys
        entry = keys.entry(job.key)
        operations = [Delete(job.key)]
        if state != "ready":
            operations.append(Delete(keys.error(entry.id)))
        if entry.key and state != "failed":  # The deduplication key of a failed job may belong to a newer one.
            operations.append(Delete(keys.marker(entry.key)))

        unchanged = [version(job.key) == job.version, absent(job.key + CLAIM)]
        try:
            return bool(await combiner.execute(Txn(unchanged, then=operations), job.key))
        except AnswerLost as lost:  # The transaction was applied, but its condition may have been false.
            raise OutcomeUnknown(f"the response to the deletion of a job of {keys} was lost: {lost.why}") from None
