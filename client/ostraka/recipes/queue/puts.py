"""Adds jobs to queues, by replacing each `Enqueue` of a transaction with the puts that it stands for.

The ids are assigned beforehand. The markers of deduplication keys are read beforehand too, and the transaction gets
*guards*: compares that those reads still hold. If a guard is false, nothing is executed, and the reads are repeated.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final, cast

from ostraka._calls.reservations import CommitCompares
from ostraka._client.base import core_of
from ostraka._codec import Bytes, Duration, Fence, at_ms_of, delay_of, reusable_fence
from ostraka.errors import AnswerLost, OstrakaError, OutcomeUnknown, PermissionDenied, Retryable, TooLarge
from ostraka.recipes.queue.cluster_time import after_ms, estimate_ms
from ostraka.recipes.queue.keys import Entry, Keys
from ostraka.recipes.queue.moves import all_of
from ostraka.recipes.store import KeyStore
from ostraka.txn import Compare, Enqueue, Increment, Operation, Put, Txn, absent, exists, value
from ostraka.values import TxnResult

BATCH_OPERATIONS: Final = 128
"""The operations in one transaction of `put_many`. It is the number that a node allows by default."""
BATCH_BYTES: Final = 512 << 10
"""The size of the values in one transaction of `put_many`, unless it has only one job."""


class PutCall:
    """The requests that precede or make one write, which share its deadline."""

    def __init__(self, client: KeyStore, timeout: Duration | None) -> None:
        self.client = client
        self.core = core_of(client)
        self._deadline = self.core.deadline(timeout)

    def left(self) -> float:
        """Return the seconds until the deadline. Raises Retryable if there are none."""
        if (seconds := self._deadline - self.core.clock.now()) <= 0:
            raise self.core.caller.timed_out("the job could not be added in time")
        return seconds

    async def assign(self, keys: Keys, count: int) -> int:
        """Reserve consecutive job ids, and return the first."""
        try:
            return await self.client.increment(keys.counter, count, timeout=self.left()) - count + 1
        except (OutcomeUnknown, AnswerLost) as error:  # An unused id is harmless.
            raise Retryable(f"{keys} did not assign an id to the job: {error.why}") from error

    async def record_denial(self, jobs: Iterable[Enqueue]) -> None:
        """Have the audit log record that these jobs were denied, if the Queue service cannot add them instead.

        A node does not record the denial of a producer's first step, after which the SDK usually calls that service.
        This transaction needs the same permission. It has no compares, so its branch never runs.
        """
        if names := dict.fromkeys(job.queue for job in jobs):
            increments = [Increment(Keys(name).counter) for name in names]
            with suppress(OstrakaError):
                await self.client.txn([], otherwise=increments, timeout=self.left())

    async def place(self, keys: Keys, job: Enqueue, job_id: int) -> bytes:
        """Return the key of a new job."""
        key = job.key or b""
        delay = delay_of(job.delay or 0)
        if not delay and job.at is None:
            return keys.ready(Entry(job_id, estimate_ms(self.core), key=key))
        due_ms = await after_ms(self.core, delay, self.left())  # With `at`, this rejects a cluster that has no time.
        if job.at is not None:
            now_ms, due_ms = due_ms, at_ms_of(job.at) + bool(job.at.microsecond % 1000)
            if due_ms <= self.core.caller.router.time_reading[0]:  # A node has reported that the time has passed.
                return keys.ready(Entry(job_id, now_ms, key=key))
        return keys.delayed(Entry(job_id, due_ms, key=key))

    async def holder(self, keys: Keys, key: bytes) -> tuple[int | None, list[Compare]]:
        """Return the id of the unfinished job with a deduplication key, if any, and the guards of that result."""
        marker = keys.marker(key)
        if (found := await self.client.get(marker, timeout=self.left())) is None:
            return None, [absent(marker)]
        guard = value(marker) == found.value
        job = found.value
        if await self.client.txn([exists(job)], timeout=self.left()):
            return keys.entry(job).id, [guard, exists(job)]
        return None, [guard, absent(job)]


def enqueued(operations: Iterable[Operation[Any]]) -> Iterator[Enqueue]:
    """Yield each `Enqueue` among the operations, including those of nested transactions."""
    for operation in operations:
        if isinstance(operation, Enqueue):
            yield operation
        elif isinstance(operation, Txn) and operation.enqueues:
            yield from enqueued(operation.then + operation.otherwise)


async def execute(
    client: KeyStore,
    txn: Txn,
    fence: Fence | Iterable[Fence] | None,
    timeout: Duration | None,
    *,
    freed: Sequence[bytes] = (),
    reservation: int | None = None,
) -> TxnResult:
    """Execute a transaction that may add jobs.

    `freed` has the markers of jobs that the same transaction acknowledges. `reservation` is that of a commit.
    """
    call = PutCall(client, timeout)
    try:
        result, _ = await _execute(call, txn, fence, freed, reservation)
    except PermissionDenied:
        await call.record_denial(enqueued([txn]))
        raise
    return result


async def get_or_put(
    client: KeyStore, job: Enqueue, fence: Fence | Iterable[Fence] | None, timeout: Duration | None
) -> tuple[int, bool]:
    """Add a job unless its deduplication key is in use. Return the id, and whether the job is new."""
    result, plan = await _execute(PutCall(client, timeout), Txn(then=[job]), fence)
    return result[job], plan.has_new_jobs


def jobs_of(
    queue: bytes, values: Iterable[Bytes], keys: Iterable[Bytes] | None, delay: Duration | None, at: datetime | None
) -> list[Enqueue]:
    """Convert the arguments of `Queue.put_many`. Raises TypeError or ValueError."""
    if isinstance(values, Bytes) or isinstance(keys, Bytes):
        raise TypeError("values and keys must be lists or other iterables, not single strings: use put() for one job")
    if keys is None:
        return [Enqueue(queue, each, delay=delay, at=at) for each in values]

    values = list(values)
    keys = list(keys)
    if len(keys) != len(values):
        raise ValueError(f"keys must have one key for each of the {len(values)} values; got {len(keys)}")
    return [Enqueue(queue, each, delay=delay, at=at, key=key) for each, key in zip(values, keys, strict=True)]


async def put_many(
    client: KeyStore, jobs: Sequence[Enqueue], fence: Fence | Iterable[Fence] | None, timeout: Duration | None
) -> list[int]:
    """Add jobs with one transaction after another, so that they keep their order. Return their ids."""
    fence = reusable_fence(fence)
    ids: list[int] = []
    jobs_max = BATCH_OPERATIONS // 2 if any(job.key for job in jobs) else BATCH_OPERATIONS  # A marker is a second put.
    while len(ids) < len(jobs):
        batch = jobs[len(ids) : len(ids) + jobs_max]
        sizes = itertools.accumulate(len(job.value) for job in batch)
        batch = batch[: max(1, sum(size <= BATCH_BYTES for size in sizes))]

        try:
            done, _ = await _execute(PutCall(client, timeout), Txn(then=batch), fence)
            ids += cast("tuple[int, ...]", done.results)
        except OstrakaError as error:
            if isinstance(error, TooLarge) and len(batch) > 1:  # The nodes may have lower limits than the default.
                jobs_max = len(batch) // 2
            elif ids:  # The error itself would claim that nothing was added.
                progress = f"put_many has added at least the first {len(ids):,} of its {len(jobs):,} jobs"
                raise OutcomeUnknown(f"{progress}; then {error.what}: {error.why}") from error
            else:
                raise
    return ids


async def _execute(
    call: PutCall,
    txn: Txn,
    fence: Fence | Iterable[Fence] | None,
    freed: Sequence[bytes] = (),
    reservation: int | None = None,
) -> tuple[TxnResult, _Plan]:
    """Execute a transaction that adds jobs, and return its result with the attempt that has succeeded."""
    client = call.client
    jobs = list(enqueued([txn]))
    fence = reusable_fence(fence)
    while True:
        plan = _Plan(call, freed)
        await plan.read(jobs)
        resolved = await plan.resolve(txn)
        guards = plan.guards
        is_nested = bool(guards and (txn.compares or txn.otherwise))
        sent = Txn(guards, then=[resolved] if is_nested else resolved.then) if guards else resolved
        compares = CommitCompares(sent.compares, reservation)
        try:
            done = await client.txn(
                compares, then=sent.then, otherwise=sent.otherwise, fence=fence, timeout=call.left()
            )
        except AnswerLost as lost:
            if guards:  # The transaction was applied, but a guard may have been false.
                raise OutcomeUnknown(f"the response to the write that adds a job was lost: {lost.why}") from None
            raise
        if done or not guards:
            return plan.result(txn, done[resolved] if is_nested else done, done.revision), plan


class _Plan:
    """One attempt to execute a transaction that adds jobs."""

    def __init__(self, call: PutCall, freed: Sequence[bytes]) -> None:
        self.guards: list[Compare] = []
        self._call = call
        self._keys: dict[bytes, Keys] = {}
        """The keys of each queue, by its name."""
        self._holders: dict[bytes, int | None] = dict.fromkeys(freed)
        """The id of the unfinished job for each marker."""
        self._ids: dict[bytes, Iterator[int]] = {}
        """The reserved ids for each queue."""
        self._results: dict[tuple[Txn, bool], list[tuple[int, int]]] = {}
        """For each `Enqueue` of each branch, the id of its job and the number of operations that replace it."""

    async def read(self, jobs: Sequence[Enqueue]) -> None:
        """Look up the deduplication keys, and reserve an id for each job that may be new."""
        self._keys = keys = {name: Keys(name) for name in dict.fromkeys(job.queue for job in jobs)}
        marked = {keys[job.queue].marker(job.key): (keys[job.queue], job.key) for job in jobs if job.key}
        unknown = [marker for marker in marked if marker not in self._holders]
        lookups = (self._call.holder(*marked[marker]) for marker in unknown)
        if len(unknown) > 1 and self._call.core.caller.direct.current() is None:
            found = await all_of(lookups)
        else:  # A blocking call may be running on its own thread, which cannot start tasks.
            found = [await lookup for lookup in lookups]
        for marker, (holder, guards) in zip(unknown, found, strict=True):
            self._holders[marker] = holder
            self.guards += guards

        new = Counter(
            job.queue for job in jobs if not job.key or self._holders[keys[job.queue].marker(job.key)] is None
        )
        for name, count in new.items():
            self._ids[name] = itertools.count(await self._call.assign(keys[name], count))

    @property
    def has_new_jobs(self) -> bool:
        """Whether any job has no deduplication key, or one that is free."""
        return bool(self._ids)

    async def resolve(self, txn: Txn) -> Txn:
        """Return the transaction with puts in place of each `Enqueue`."""
        return Txn(txn.compares, then=await self._branch(txn, True), otherwise=await self._branch(txn, False))

    async def _branch(self, txn: Txn, succeeded: bool) -> list[Operation[Any]]:
        operations = list[Operation[Any]]()
        holders = dict(self._holders)
        results = list[tuple[int, int]]()
        for each in txn.then if succeeded else txn.otherwise:
            if not isinstance(each, Enqueue):
                operations.append(await self.resolve(each) if isinstance(each, Txn) and each.enqueues else each)
                continue
            keys = self._keys[each.queue]
            puts = []
            marker = keys.marker(each.key) if each.key else None
            if marker is None or (job_id := holders[marker]) is None:
                place = await self._call.place(keys, each, job_id := next(self._ids[each.queue]))
                puts.append(Put(place, each.value))
                if marker is not None:
                    puts.append(Put(marker, place))
                    holders[marker] = job_id
            operations += puts
            results.append((job_id, len(puts)))
        self._results[txn, succeeded] = results
        return operations

    def result(self, txn: Txn, done: TxnResult, revision: int) -> TxnResult:
        """Convert the result of the resolved transaction to that of the original one."""
        branch = txn.then if done else txn.otherwise
        jobs = iter(self._results[txn, done.succeeded])
        results = list[Any]()
        resolved = list[Any](reversed(done.results))
        for each in branch:
            if isinstance(each, Enqueue):
                job_id, puts = next(jobs)
                results.append(job_id)
                del resolved[len(resolved) - puts :]
            elif isinstance(each, Txn) and each.enqueues:
                results.append(self.result(each, resolved.pop(), revision))
            else:
                results.append(resolved.pop())
        return TxnResult(revision, done.succeeded, tuple(results), branch)
