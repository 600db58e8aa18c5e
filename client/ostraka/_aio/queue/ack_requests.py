"""Sends the commit of a transaction that acknowledges jobs. These functions run on the event loop.

The transaction's writes and its acknowledgements are one request, which compares each claim's owner. If a compare
fails, the request reads the claims, so that a lost claim is not retried as a conflict.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from ostraka._aio.queue import puts
from ostraka._aio.queue.job import Job
from ostraka._aio.store import KeyStore
from ostraka._core.state.base import core_of
from ostraka._protocol.codec import Fences
from ostraka._protocol.queue_keys import CLAIM
from ostraka._protocol.values import KeyValue, TxnResult
from ostraka.errors import OstrakaError, OutcomeUnknown
from ostraka.txn import Get, Operation, Txn


async def commit(
    client: KeyStore,
    jobs: Mapping[Job, Sequence[Operation[Any]]],
    txn: Txn,
    fence: Fences,
    timeout: float | None,
    reservation: int | None,
) -> TxnResult:
    """Execute a transaction together with the acknowledgement and the operations of each job.

    A false result means that a compare of `txn` was false, and that all claims still existed.
    """
    _check_jobs(client, jobs)
    claims = [job._claim for job in jobs]
    compares = list(txn.compares)
    then = list(txn.then)
    for operations in jobs.values():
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

    reads = [Get(claim.job.key + CLAIM) for claim in claims]  # They distinguish a lost claim from a conflict.
    whole = Txn(compares, then=then, otherwise=[*txn.otherwise, *reads])
    with ExitStack() as stack:
        for claim in claims:
            stack.enter_context(claim.sending_ack())
        done = await puts.execute(client, whole, fence, timeout, freed=freed, reservation=reservation)

    if done:
        for claim in claims:
            claim.note_acknowledged()
    else:
        _check_claims(client, jobs, [done[read] for read in reads])
    return done


async def check_not_lost(client: KeyStore, jobs: Collection[Job]) -> None:
    """Read the claims if any job may be lost, and raise JobLost or OutcomeUnknown if a claim has ended."""
    if any(job.lost for job in jobs):
        rows = await client.get_many(job._claim.job.key + CLAIM for job in jobs)
        _check_claims(client, jobs, rows)


def _check_jobs(client: KeyStore, jobs: Collection[Job]) -> None:
    """Raise an error unless a transaction of `client` can acknowledge each job.

    A job of any client in the same cluster is accepted, because a claim is identified by its value.
    """
    cluster = core_of(client).caller.cluster
    for job in jobs:
        job._check_can_ack()
        job._check_loop()
        # A client's cluster is 0 until its first response.
        if cluster and core_of(job._claim.client).caller.cluster not in (0, cluster):
            raise ValueError(
                f"{job._claim.name} is in another cluster than the transaction: use the same endpoints for both"
            )


def _check_claims(client: KeyStore, jobs: Collection[Job], rows: Sequence[KeyValue | None]) -> None:
    """Raise JobLost or OutcomeUnknown if the row of any job's claim shows that the claim has ended."""
    _check_jobs(client, jobs)  # A new client learns its cluster from its first response.
    errors: list[OstrakaError] = []
    for job, row in zip(jobs, rows, strict=True):
        if row is None or row.value != job._claim.owner:
            errors.append(job._claim.note_lost())

    # JobLost would promise that no acknowledgement was applied, so an unknown outcome takes precedence.
    for error in errors:
        if isinstance(error, OutcomeUnknown):
            raise error
    if errors:
        raise errors[0]
