"""Lets a transaction commit only while the jobs that its functions have received as arguments are still held.

This is no acknowledgement, because a handler may run several transactions. The check ends when the program itself has
ended the job. The cluster makes it, unless the transaction's client has another cluster or other credentials than the
job's. The client then checks the claim's timer.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from ostraka._aio.queue.job import Job
from ostraka._aio.queue.typed_jobs import BaseTypedJob
from ostraka._core.state.kinship import is_same_cluster, is_same_user
from ostraka._protocol.queue_keys import CLAIM
from ostraka._protocol.values import TxnResult
from ostraka.errors import JobLost
from ostraka.txn import Compare, Get, value


def jobs_among[Plain](arguments: Iterable[object], kind: type[Plain]) -> list[Plain]:
    """Return the jobs of one client's class `kind` among a function's arguments, including those in typed jobs."""
    plain = (argument.raw if isinstance(argument, BaseTypedJob) else argument for argument in arguments)
    return [each for each in plain if isinstance(each, kind)]


class ClaimChecks:
    """The parts of one commit that check the claims of jobs."""

    def __init__(self, reads: Mapping[Job, Get]) -> None:
        self.reads = reads
        """For each job, the read that distinguishes the end of its claim from a conflict."""
        self.compares: list[Compare] = [value(read.key) == job._claim.owner for job, read in reads.items()]

    @classmethod
    async def of(cls, client: Any, jobs: Iterable[Job], deadline: float) -> ClaimChecks:
        """Return the checks for a commit of `client`. Raises JobLost if the client itself rejects that commit."""
        reads = {}
        for job in filter(_is_relied_on, jobs):
            claim = job._claim
            holder: Any = job._client
            if job._revocation:
                raise _lost(job)
            if await is_same_cluster(client, holder, deadline) and is_same_user(client, holder):
                reads[job] = Get(claim.job.key + CLAIM)
            elif claim.is_lost and not claim.is_inherited:  # Only the parent of a forked process renews the claim.
                raise _lost(job)
        return cls(reads)

    def has_job_ended(self, failed: TxnResult) -> bool:
        """Return whether a commit has failed because the program has ended a job meanwhile. Raises JobLost."""
        ended = [
            job for job, read in self.reads.items() if (row := failed[read]) is None or row.value != job._claim.owner
        ]
        for job in filter(_is_relied_on, ended):
            raise _lost(job)
        return bool(ended)


def _is_relied_on(job: Job) -> bool:
    """Return False if the program has acknowledged or released a job, or may have."""
    return bool(job._revocation) or not (job._claim.is_finished or job._claim._ack_is_in_doubt)


def _lost(job: Job) -> JobLost:
    return JobLost(
        f"{job._claim.name} is no longer held, because {job._revocation or 'its claim has ended'}, so the transaction "
        "that received it has written nothing: pass job.id instead of the job to one that must commit anyway"
    )
