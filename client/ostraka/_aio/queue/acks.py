"""Tracks the jobs that a `Transaction` acknowledges. `ack_requests.py` sends the commit.

A *run* is one execution of a transaction's function, which runs again after a conflict. A run *ties* a job to its
commit when it acknowledges the job (`add`), or tries to end it and fails to validate its reads (`keep`). The SDK then
no longer acknowledges that job automatically, because such an acknowledgement would lack the transaction's writes.

    end of the run   calls, in order           a tied job that the run took   any other tied job
    --------------   -----------------------   ----------------------------   -------------------------------
    commit           `ack_requests.commit`     acknowledged if it was added   acknowledged if it was added
    conflict         `return_taken_jobs`,      returned without using an      untied, so the next run decides
                     `continue_from`           attempt
    failure          `abandon`                 released as a failed attempt   released by its worker or block
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, Protocol

from ostraka._aio.queue.moves import UNUSED, Ending
from ostraka._protocol.values import TxnResult
from ostraka.errors import OstrakaError
from ostraka.txn import Operation

if TYPE_CHECKING:
    from ostraka._aio.queue.claims import Claim
    from ostraka._aio.queue.job import Job

NOT_COMMITTED: Final = "the transaction that acknowledges the job did not commit, or its outcome is unknown"


class _Savepoints(Protocol):
    """The members of the transaction's `Savepoints` that an acknowledgement uses."""

    def check_caller(self) -> None: ...
    def on_failure(self, undo: Callable[[], object]) -> None: ...


class _History:
    """The effects on jobs that outlast a run. All runs of a transaction share one history."""

    def __init__(self) -> None:
        self._withheld: dict[Claim, None] = {}
        """An ordered set of the claims whose automatic acknowledgement this transaction has withheld."""

    def withhold(self, claim: Claim) -> None:
        """Withhold a claim's automatic acknowledgement, unless it already has none."""
        if claim.acks_automatically:
            self._withheld[claim] = None
            claim.withhold_automatic_ack(NOT_COMMITTED)

    def restore_all(self) -> None:
        """Restore the automatic acknowledgements that this transaction has withheld."""
        for claim in self._withheld:
            claim.restore_automatic_ack()

    def withhold_all(self) -> None:
        """Undo `restore_all`."""
        for claim in self._withheld:
            claim.withhold_automatic_ack(NOT_COMMITTED)


class Acks:
    """The acknowledgements of one run of a transaction. The methods that are not coroutines work on any thread."""

    def __init__(self, client: object) -> None:
        self._client = client
        self.jobs: dict[Job, list[Operation[Any]]] = {}
        """The jobs that the commit acknowledges, each with the operations that were passed to `Job.ack`."""
        self.handled: Job | None = None
        """The job for which a worker has called the transaction function as its handler, if any."""
        self._kept: set[Job] = set()
        """The jobs that were passed to `keep`. Such a job can also be in `jobs`."""
        self._taken: dict[Job, asyncio.AbstractEventLoop] = {}
        """The tied jobs that this run has taken itself, each with its event loop."""
        self._history = _History()
        self.savepoints: _Savepoints | None = None
        """The savepoints of the run, once it has called an inner function."""
        self._added: dict[object, tuple[Job, Sequence[Operation[Any]]]] = {}
        """The arguments of each call of `add` that has not been undone."""

    def accepts(self, job: Job) -> bool:
        """Return whether a call of `Job.ack` becomes part of the commit, if that has not begun."""
        return job._client is self._client or job in self.jobs or job is self.handled

    def add_handled_job(self) -> None:
        """Make the commit acknowledge the worker's job, unless the function has ended it. Raises JobLost."""
        job = self.handled
        if job is not None and job not in self.jobs and (job._revocation or not job._claim.is_finished):
            self.add(job)

    def add(self, job: Job, operations: Sequence[Operation[Any]] = ()) -> TxnResult:
        """Make the commit acknowledge a job, and return a placeholder for the result. Raises JobLost, RuntimeError."""
        if self.savepoints is not None:
            self.savepoints.check_caller()
        call = object()
        self._added[call] = job, operations
        self.jobs.setdefault(job, []).extend(operations)
        job._check_can_ack()  # This comes second, so that the commit fails too if the caller catches the error.

        if self.savepoints is not None:
            self.savepoints.on_failure(partial(self._undo, call))
        self._tie_to_commit(job)
        results = _NoResultsYet() if operations else ()
        return TxnResult(revision=0, succeeded=True, results=results, _done=tuple(operations))

    def _undo(self, call: object) -> None:
        """Discard a call of `add`. Its job stays tied, because the writes that it stood for are discarded too."""
        del self._added[call]
        self.jobs = {}
        for job, operations in self._added.values():
            self.jobs.setdefault(job, []).extend(operations)

    def keep(self, job: Job) -> None:
        """Leave a job to the next run. If there is none, it is treated like a job whose commit has failed."""
        self._kept.add(job)
        self._tie_to_commit(job)

    def is_kept(self, job: Job) -> bool:
        """Return whether this run has left a job to the next one."""
        return job in self._kept

    def _tie_to_commit(self, job: Job) -> None:
        """Make sure that a job is released, and not acknowledged without the writes, unless the commit succeeds."""
        job._note_joined()
        loop = job._loop_if_taken_in(self)
        if loop is not None:
            self._taken[job] = loop
        self._history.withhold(job._claim)

    def keys(self) -> Iterator[bytes]:
        """Yield the key of each job."""
        return (job._claim.job.key for job in self.jobs)

    # -- the end of a run that has not committed

    async def return_taken_jobs(self) -> None:
        """Return the tied jobs that this run has taken, because the next run takes its own. This uses no attempt."""
        for job, loop in self._taken.items():
            if loop is asyncio.get_running_loop():
                with suppress(OstrakaError):  # The claim then expires.
                    await job._release(UNUSED)
            else:
                _release_soon(job, loop, UNUSED)

    def continue_from(self, previous: Acks) -> None:
        """Take over from the run that has conflicted. This run decides again which jobs to acknowledge."""
        self._history = previous._history
        self._history.restore_all()  # The conflict has discarded the writes to which the jobs were tied.

    def abandon(self) -> None:
        """Record that the transaction has ended without a confirmed commit."""
        self._history.withhold_all()  # This includes the jobs that only an earlier run has tied.
        if self.handled is not None:  # A decorator around the handler may hide the failure from the worker.
            self._history.withhold(self.handled._claim)

        while self._taken:
            job, loop = self._taken.popitem()
            _release_soon(job, loop, Ending.of(job._claim.ack_error))


def _release_soon(job: Job, loop: asyncio.AbstractEventLoop, ending: Ending) -> None:
    """Start to release a job on its event loop, from any thread."""
    with suppress(RuntimeError):  # The loop has been closed, so the claim expires.
        loop.call_soon_threadsafe(job._claim.release, ending)


class _NoResultsYet(tuple[Any, ...]):
    """The results of operations that wait for a commit. This is a tuple because `TxnResult.results` must be one."""

    __slots__ = ()

    def __iter__(self) -> NoReturn:
        raise RuntimeError(
            "job.ack() has become part of the running transaction, so its operations have no results yet: "
            "read and write with the methods of the transaction, and call tx.ack(job)"
        )

    def __getitem__(self, index: object) -> NoReturn:
        self.__iter__()
