"""Acknowledges jobs in the commit of a `Transaction`.

A *run* is one execution of a transaction's function, which runs again after a conflict.

1. A transaction's writes and its acknowledgements are one request, which compares each claim's owner. If a compare
   fails, the request reads the claims, so that a lost claim is not retried as a conflict.
2. `Job.ack` joins a running transaction of its client that has buffered a write. Otherwise it is sent immediately, and
   an enclosing transaction that writes logs a warning. A later run of the function can repeat such a call if it has no
   operations, so that a conflict alone loses no writes. The end of a job's block is a call of `Job.ack`.
3. A run that takes a job, and fails to commit its acknowledgement, returns the job before the next run begins. A
   conflict uses no attempt.
"""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any, Final, NoReturn

from ostraka._client.base import core_of
from ostraka._codec import Fence
from ostraka.errors import OstrakaError, OutcomeUnknown
from ostraka.recipes.queue import puts
from ostraka.recipes.queue.keys import CLAIM
from ostraka.recipes.queue.moves import UNUSED, Ending
from ostraka.recipes.store import KeyStore
from ostraka.txn import Get, Operation, Txn
from ostraka.values import KeyValue, TxnResult

if TYPE_CHECKING:
    from ostraka.recipes.queue.job import Job

NOT_COMMITTED: Final = "the transaction that acknowledges the job did not commit, or its outcome is unknown"

_logger: Final = logging.getLogger("ostraka")


class Acks:
    """The acknowledgements of one run of a transaction. The methods that are not coroutines work on any thread."""

    def __init__(self, client: KeyStore) -> None:
        self._client = client
        self.jobs: dict[Job, list[Operation[Any]]] = {}
        """The jobs that the commit acknowledges, each with the operations that were passed to `Job.ack`."""
        self.is_open = True
        """False once the commit has begun."""
        self.separate: dict[Job, TxnResult] = {}
        """The results of the calls of `Job.ack` that could not join this run or an earlier one."""
        self.kept: set[Job] = set()
        """The jobs that this run has tried to end, but could not because the validation of its reads has failed."""
        self._has_writes = False
        self._unreported: list[str] = []
        """The names of the jobs in `separate` for which no warning has been logged."""
        self._without_automatic_ack: dict[Job, None] = {}
        """An ordered set of the jobs for which this run or an earlier one has called `_prevent_automatic_ack`."""
        self._taken: dict[Job, asyncio.AbstractEventLoop] = {}
        """The jobs in `jobs` or `kept` that this run has taken itself, each with its event loop."""

    def add(self, job: Job, operations: Sequence[Operation[Any]] = ()) -> TxnResult:
        """Make the commit acknowledge a job, and return a placeholder for the result. Raises JobLost, RuntimeError."""
        self.jobs.setdefault(job, []).extend(operations)
        job._check_can_ack()  # This comes second, so that the commit fails too if the caller catches the error.

        self._tie_to_commit(job)
        return TxnResult(0, True, _NoResultsYet() if operations else (), tuple(operations))

    def keep(self, job: Job) -> None:
        """Leave a job to the next run. If there is none, it is treated like a job whose commit has failed."""
        self.kept.add(job)
        self._tie_to_commit(job)

    def _tie_to_commit(self, job: Job) -> None:
        """Make sure that a job is released, and not acknowledged without the writes, unless the commit succeeds."""
        job._has_joined = True
        loop = job._taken_in.get(weakref.ref(self))
        if loop is not None:
            self._taken[job] = loop
        if not job._claim.ack_was_tried:
            self._without_automatic_ack[job] = None
            _prevent_automatic_ack(job)

    def accepts(self, job: Job) -> bool:
        """Return whether a call of `Job.ack` becomes part of the commit."""
        if not self.is_open:
            return False
        if job in self.jobs:
            return True

        # A function that only reads may rely on the results and the immediate effect of the call, and a transaction of
        # another client may lack the permission for the queue.
        return self._has_writes and job._claim._mover.client is self._client

    def note_write(self) -> None:
        """Record that the transaction has buffered a write."""
        self._has_writes = True
        self._warn_of_separate_acks()

    def note_separate(self, job: Job, result: TxnResult) -> None:
        """Record that a job was acknowledged during the run, but not by its commit."""
        self.separate[job] = result
        self._unreported.append(job._claim.name)
        self._warn_of_separate_acks()

    def _warn_of_separate_acks(self) -> None:
        while self._has_writes and self._unreported:
            _logger.warning(
                "%s was acknowledged inside a transaction, but separately from its writes, which are lost if the "
                "commit fails: call tx.ack(job) instead of job.ack()",
                self._unreported.pop(),
            )

    def keys(self) -> Iterator[bytes]:
        """Yield the key of each job."""
        return (job._claim.job.key for job in self.jobs)

    async def commit(
        self, txn: Txn, fence: Fence | Iterable[Fence] | None, timeout: float | None, reservation: int | None
    ) -> TxnResult:
        """Execute a transaction with the acknowledgements added. Run this on the event loop.

        A false result means that a compare of `txn` was false, and that all claims still existed.
        """
        self._check_jobs()
        claims = [job._claim for job in self.jobs]
        compares = list(txn.compares)
        then = list(txn.then)
        for operations in self.jobs.values():
            then += operations

        # An acknowledgement deletes the marker that records the job's deduplication key as in use. If the transaction
        # adds a new job with the same key, the marker is passed on instead, and `puts.execute` treats it as free.
        freed: list[bytes] = []
        for claim in claims:
            passed_on = claim.markers_passed_on(then)
            ack = claim.acknowledging(frees_key=not passed_on)
            freed += passed_on
            compares += ack.compares
            then += ack.then

        reads = [Get(key + CLAIM) for key in self.keys()]  # They distinguish a lost claim from a conflict.
        whole = Txn(compares, then=then, otherwise=[*txn.otherwise, *reads])
        with ExitStack() as stack:
            for claim in claims:
                stack.enter_context(claim.sending_ack())
            done = await puts.execute(self._client, whole, fence, timeout, freed=freed, reservation=reservation)

        if done:
            for claim in claims:
                claim.note_acknowledged()
        else:
            self._check_claims([done[read] for read in reads])
        return done

    def _check_jobs(self) -> None:
        """Raise an error unless this transaction can acknowledge each job.

        A job of any client in the same cluster is accepted, because a claim is identified by its value.
        """
        cluster = core_of(self._client).caller.cluster
        for job in self.jobs:
            job._check_can_ack()
            job._check_loop()
            # A client's cluster is 0 until its first response.
            if cluster and core_of(job._claim._mover.client).caller.cluster not in (0, cluster):
                raise ValueError(
                    f"{job._claim.name} is in another cluster than the transaction: use the same endpoints for both"
                )

    def _check_claims(self, rows: Sequence[KeyValue | None]) -> None:
        """Raise JobLost or OutcomeUnknown if the row of any job's claim shows that the claim has ended."""
        self._check_jobs()  # A new client learns its cluster from its first response.
        errors: list[OstrakaError] = []
        for job, row in zip(self.jobs, rows, strict=True):
            if row is None or row.value != job._claim.owner:
                errors.append(job._claim.note_lost())

        # JobLost would promise that no acknowledgement was applied, so an unknown outcome takes precedence.
        for error in errors:
            if isinstance(error, OutcomeUnknown):
                raise error
        if errors:
            raise errors[0]

    async def prepare_retry(self) -> None:
        """Prepare the next run after a conflict, or raise JobLost. Run this on the event loop."""
        if any(job.lost for job in self.jobs):  # The conflict may have been found without a commit.
            self._check_claims(await self._client.get_many(key + CLAIM for key in self.keys()))

        # The next run takes its own jobs. `UNUSED` returns these without counting an attempt.
        for job, loop in self._taken.items():
            if loop is asyncio.get_running_loop():
                with suppress(OstrakaError):  # The claim then expires.
                    await job._release(UNUSED)
            else:
                _release_soon(job, loop, UNUSED)

    def continue_from(self, previous: Acks) -> None:
        """Take over from the run that has conflicted. This run decides again which jobs to acknowledge."""
        self.separate = previous.separate
        self._unreported = previous._unreported
        self._without_automatic_ack = previous._without_automatic_ack

        # The conflict has discarded the writes with which these jobs were to be acknowledged, so this run starts as if
        # no acknowledgement had been tried. If it does not commit either, `abandon` sets the flags again.
        for job in self._without_automatic_ack:
            job._claim.ack_was_tried = False

    def abandon(self) -> None:
        """Record that the transaction has ended without a confirmed commit."""
        for job in self._without_automatic_ack:
            _prevent_automatic_ack(job)

        while self._taken:
            job, loop = self._taken.popitem()
            _release_soon(job, loop, Ending.of(job._claim.ack_error))


def _release_soon(job: Job, loop: asyncio.AbstractEventLoop, ending: Ending) -> None:
    """Start to release a job on its event loop, from any thread."""
    with suppress(RuntimeError):  # The loop has been closed, so the claim expires.
        loop.call_soon_threadsafe(job._claim.release, ending)


def _prevent_automatic_ack(job: Job) -> None:
    """Make the worker and the job's `with` block release the job, instead of acknowledging it without the writes."""
    job._claim.ack_was_tried = True
    job._claim.ack_error = job._claim.ack_error or NOT_COMMITTED


class _NoResultsYet(tuple[Any, ...]):
    """The results of operations that wait for a commit."""

    __slots__ = ()

    def __iter__(self) -> NoReturn:
        raise RuntimeError(
            "job.ack() has become part of the running transaction, so its operations have no results yet: "
            "read and write with the methods of the transaction, and call tx.ack(job)"
        )

    def __getitem__(self, index: object) -> NoReturn:
        self.__iter__()
