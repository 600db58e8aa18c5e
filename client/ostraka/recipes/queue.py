"""A work queue for asyncio. `ostraka.Client` provides the same queue for threads.

    queue = client.queue("emails")
    await queue.put("ada@example.com")

    async with queue.take(timeout=5) as job:
        await send(job.text)

docs/queues.md is the user guide.
"""

from __future__ import annotations

import json
import math
from collections.abc import Coroutine, Generator, Iterable
from types import TracebackType
from typing import Any, Self

from ostraka._calls.scan import PAGE_KEYS
from ostraka._client.base import core_of
from ostraka._codec import Bytes, Duration, Fence, as_bytes, prefix_end, seconds_of, ttl_of
from ostraka._leases.lease import logging_failure
from ostraka._leases.waits import Waits
from ostraka._shared.background import shielded
from ostraka.errors import AnswerLost, OutcomeUnknown, Retryable
from ostraka.recipes.queue_claims import CLAIM, Claim, Keys
from ostraka.recipes.queue_dispatcher import Dispatcher
from ostraka.recipes.store import Store
from ostraka.transport import process
from ostraka.txn import Operation
from ostraka.values import TxnResult

__all__ = ["Job", "PendingJob", "Queue"]


class Queue:
    """A FIFO queue that delivers each job to one worker at a time. Get one from `Client.queue`.

    A job stays in the queue until a worker acknowledges it. If the worker dies, the job is delivered again. Share one
    object between the threads or tasks of a process, because it combines their requests.

    Example:
        queue = client.queue("emails")
        await queue.put("ada@example.com")
        async with queue.take(timeout=5) as job:
            print(job.text)
    """

    def __init__(self, client: Store, name: Bytes, ttl: Duration) -> None:
        """Create a handle for a queue. Applications use `Client.queue` instead."""
        self._client = client
        self._keys = Keys(name)
        self._ttl = ttl_of(ttl)
        self._dispatcher = Dispatcher(client, self._keys, self._ttl)
        self._waits = Waits()

    def __repr__(self) -> str:
        return f"<ostraka {self._keys}>"

    @property
    def name(self) -> str:
        """The name of the queue."""
        return self._keys.name

    async def put(
        self, value: Bytes, *, fence: Fence | Iterable[Fence] | None = None, timeout: Duration | None = None
    ) -> int:
        """Add a job to the end of the queue.

        Args:
            value: The content of the job.
            fence: Add the job only while this lock is held, as in `Client.put`.
            timeout: The time limit in seconds. The default is the client's timeout.

        Returns:
            The job's id, which is higher than that of every job that was added before this call.

        Raises:
            Fenced, LockNotOwnedError: A lock in `fence` is no longer held. The job was not added.
            TooLarge: The value exceeds the size limit of values.
            Retryable: The cluster was unavailable, and the job was not added.
            OutcomeUnknown: No response arrived in time. The job may have been added, at most once.
        """
        raw, client, core = as_bytes(value), self._client, core_of(self._client)
        seconds, deadline = core.seconds(timeout), core.deadline(timeout)
        try:
            job_id = await client.increment(self._keys.counter, timeout=seconds)
        except (OutcomeUnknown, AnswerLost) as error:  # An unused id is harmless.
            raise Retryable(f"{self._keys} did not assign an id to the job: {error.why}") from error
        if (remaining := deadline - core.clock.now()) <= 0:
            raise core.caller.timed_out(f"{self._keys} did not assign an id to the job in time")
        await client.put(self._keys.job(job_id), raw, fence=fence, timeout=remaining)
        return job_id

    def take(self, timeout: Duration | None = None) -> PendingJob:
        """Claim the oldest available job, and wait for one if there is none. The wait continues during an outage.

        Use the job in a `with` block, or call its `ack` or `release` method. If this call is cancelled or interrupted,
        it holds no job.

        Args:
            timeout: The maximum number of seconds to wait for a job. With 0, the call takes only a job that is already
                available. By default there is no limit.

        Returns:
            The job. Its claim is renewed in the background.

        Raises:
            QueueEmpty: No job became available in time.
            WaitCancelled: `cancel` was called.
            Retryable: The cluster was unavailable when the time ran out.

        Example:
            async with queue.take(timeout=5) as job:
                print(job.text)
        """
        return PendingJob(self._take(_wait_of(timeout)))

    def cancel(self) -> None:
        """Make the calls of `take` that are waiting on this object raise `WaitCancelled`, as `Lock.cancel` does."""
        self._waits.cancel()

    async def size(self, *, timeout: Duration | None = None) -> int:
        """Count the jobs that have not been acknowledged, including running ones. This reads the key of every job.

        Args:
            timeout: The time limit in seconds for each page of keys. The default is the client's timeout.

        Raises:
            Retryable: The cluster did not respond in time.
        """
        seconds, jobs, count = core_of(self._client).seconds(timeout), self._keys.jobs, 0
        scan = self._client.range(jobs, prefix_end(jobs), page_size=PAGE_KEYS, keys_only=True, timeout=seconds)
        while rows := await scan.page():
            count += sum(not row.key.endswith(CLAIM) for row in rows)
        return count

    async def _take(self, seconds: float) -> Job:
        process.check_fork()
        if self._dispatcher.is_inherited:
            process.retain(self._dispatcher)
            self._dispatcher = Dispatcher(self._client, self._keys, self._ttl)
        async with self._waits.cancellable("queue", self.name):
            claim = await self._dispatcher.take(seconds)
        return Job(claim)


class Job:
    """One delivery of a job. Get one from `Queue.take`.

    Leaving the job's `with` block acknowledges it, and raises the exceptions of `ack`. The job is released instead if
    the block raises an exception, or if a call of `ack` inside the block has failed. A job that the program no longer
    references is delivered again after the queue's `ttl`.

    Example:
        async with queue.take() as job:
            await job.ack(Put(f"results/{job.id}", "done"))
    """

    def __init__(self, claim: Claim) -> None:
        """Wrap a claim. Applications use `Queue.take` instead."""
        self._claim = claim

    def __repr__(self) -> str:
        return f"<ostraka {self._claim.name}, delivery {self.deliveries}>"

    @property
    def id(self) -> int:
        """The number that `Queue.put` returned. It is the same in every delivery of the job."""
        return self._claim.id

    @property
    def value(self) -> bytes:
        """The content of the job."""
        return self._claim.value

    @property
    def text(self) -> str:
        """The content of the job, decoded as UTF-8."""
        return self.value.decode()

    def json(self) -> Any:
        """Return the content of the job, parsed as JSON. Raises ValueError if it is not valid JSON."""
        return json.loads(self.value)

    @property
    def deliveries(self) -> int:
        """The number of times that the job has been claimed, starting at 1. It is the job's fencing token."""
        return self._claim.deliveries

    @property
    def lost(self) -> bool:
        """Whether the claim has expired, as far as the client knows, so that another worker may have the job."""
        process.check_fork()
        return self._claim.is_lost

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._leave(has_failed=error is not None)

    async def ack(self, *operations: Operation[Any], timeout: Duration | None = None) -> TxnResult:
        """Acknowledge the job, which removes it from the queue. At most one acknowledgement of a job succeeds.

        After any error but `JobLost`, the claim is still renewed, and it is safe to call this method again.

        Args:
            operations: Operations from `ostraka.txn` that are executed atomically with the acknowledgement.
            timeout: The time limit in seconds. The default is the client's timeout.

        Returns:
            The results of `operations`.

        Raises:
            JobLost: The claim has expired. The job was not acknowledged, and the operations were not executed.
            Retryable: The cluster was unavailable, and the job was not acknowledged.
            OutcomeUnknown: No response arrived in time. The job may have been acknowledged, with the operations.
            RuntimeError: This delivery was already acknowledged or released.
        """
        process.check_fork()
        return await self._claim.ack(operations, timeout)

    async def release(self) -> None:
        """Return the job to its place in the queue. The release continues if the call is cancelled.

        This has no effect on a job that was acknowledged, released or lost.

        Raises:
            Retryable, OutcomeUnknown: The cluster was unavailable. The claim is no longer renewed, and expires.
        """
        process.check_fork()
        if (releasing := self._claim.release()) is not None:
            await shielded(releasing)

    async def _leave(self, *, has_failed: bool) -> None:
        process.check_fork()
        claim = self._claim
        if claim.is_finished or claim.is_inherited:
            return
        if has_failed or claim.ack_was_tried:
            with logging_failure(unless=False):
                await self.release()
            return
        try:
            await claim.ack((), None)
        finally:
            claim.release()


class PendingJob(Coroutine[Any, Any, Job]):
    """The result of the asyncio `Queue.take`: a coroutine that returns the job, and that `async with` also accepts."""

    def __init__(self, taking: Coroutine[Any, Any, Job]) -> None:
        self._taking = taking

    def __await__(self) -> Generator[Any, None, Job]:
        return self._taking.__await__()

    def send(self, value: Any, /) -> Any:
        return self._taking.send(value)

    def throw(self, *arguments: Any) -> Any:
        return self._taking.throw(*arguments)

    def close(self) -> None:
        self._taking.close()

    async def __aenter__(self) -> Job:
        self._job = await self._taking
        return self._job

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._job._leave(has_failed=error is not None)


def _wait_of(timeout: Duration | None) -> float:
    """Convert the timeout of `take` to seconds. Raises TypeError or ValueError."""
    if timeout is None:
        return math.inf
    seconds = seconds_of(timeout)
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError(f"timeout must be a number of seconds, a timedelta or None; got {timeout!r:.100}")
    if not seconds >= 0:
        raise ValueError(f"timeout must be 0 or more seconds, or None to wait indefinitely; got {timeout}")
    return seconds


def claim_lease(job: Job) -> int:
    """Return the id of the lease of a job's claim."""
    return job._claim.held.id
