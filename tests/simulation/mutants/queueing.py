"""Bugs in the work queue."""

from typing import Any
from unittest.mock import patch

from ostraka._aio.queue import ack_requests
from ostraka._aio.queue import claims as queue_claims
from ostraka._aio.queue import moves as queue_moves
from ostraka._aio.queue import puts as queue_puts
from ostraka._aio.queue.key_use import Decision, KeyUse
from ostraka._aio.transactions.transaction import Transaction
from ostraka._core.state.core import Core
from ostraka._protocol.queue_keys import ID_DIGITS
from ostraka._protocol.values import KeyValue, TxnResult
from ostraka.txn import Delete, Put, Txn, exists
from ostraka_server.services.queues import lanes
from tests.simulation.mutants.mutant import Patches


def ack_ignores_owner() -> Patches:
    """An acknowledgement or a release needs only some claim on the job, and not the worker's own."""

    class AnyOwner:
        def __init__(self, claim: bytes) -> None:
            self._claim = claim

        def __eq__(self, owner: object) -> Any:
            return exists(self._claim)

        __hash__ = None  # type: ignore[assignment]

    return [patch.object(queue_claims, "value", AnyOwner)]


def release_deletes_job() -> Patches:
    """A release deletes the job together with its claim."""
    original = queue_claims._releasing

    def releasing(job: bytes, owner: bytes) -> Txn:
        txn = original(job, owner)
        return Txn(txn.compares, then=[*txn.then, Delete(job)])

    return [patch.object(queue_claims, "_releasing", releasing)]


def delay_ends_early() -> Patches:
    """A worker adds a second to the cluster's time when it looks for delayed jobs that are due."""
    original = queue_moves.read_ms  # type: ignore[attr-defined]

    async def read_ms(core: Core, timeout: float) -> int:
        return await original(core, timeout) + 1000

    return [patch.object(queue_moves, "read_ms", read_ms)]


def limit_is_ignored() -> Patches:
    """A worker allows one more attempt than `max_deliveries`."""

    def checked(backoff: tuple[float, float] | None, max_deliveries: int | None) -> queue_moves.Policy:
        return queue_moves.Policy(backoff, max_deliveries and max_deliveries + 1)

    return [patch.object(queue_moves.Policy, "checked", checked)]


def death_is_not_counted() -> Patches:
    """The job of a dead worker is treated as if the program had never received it."""
    return [patch.object(queue_moves, "ABANDONED", queue_moves.UNUSED)]


def stale_marker_blocks() -> Patches:
    """A put trusts the marker of its deduplication key, even if the job that it names is gone."""

    def decide(use: KeyUse, *, may_wait: bool) -> Decision:
        is_stale = use.named and not use.holder_version
        return Decision(absorbed_by=use.named) if is_stale else original(use, may_wait=may_wait)

    original = KeyUse.decide
    return [patch.object(KeyUse, "decide", decide)]


def marker_is_ignored() -> Patches:
    """A put never finds the job that has its deduplication key."""
    return [patch.object(KeyUse, "decide", lambda use, may_wait: Decision())]


def running_job_absorbs() -> Patches:
    """A put is dropped if the job with its deduplication key is running."""
    original = KeyUse.decide
    return [patch.object(KeyUse, "decide", lambda use, may_wait: original(use, may_wait=False))]


def admission_ignores_marker() -> Patches:
    """A waiting job gets its turn whenever its lane is examined."""

    async def admit(own: lanes.Lanes, job: KeyValue, marker: bytes, marker_row: KeyValue | None) -> None:
        await original(own, job, marker, None)

    original = lanes.Lanes._admit
    return [patch.object(lanes.Lanes, "_admit", admit), patch.object(lanes, "is_free", lambda marker, named: [])]


def lanes_sort_by_id() -> Patches:
    """The jobs of a group wait in the order of their ids, which are assigned before the commits."""

    def by_id(prefix: bytes, value: bytes, *, suffix: bytes) -> Put:
        return Put(prefix + suffix[-ID_DIGITS:] + suffix, value)

    return [patch.object(queue_puts, "Append", by_id)]


def enqueue_precedes_commit() -> Patches:
    """A transaction adds its jobs with a request of their own, before it commits."""
    original = Transaction._commit

    async def commit(tx: Transaction) -> bool:
        jobs, tx._jobs = tx._jobs, []
        if jobs:
            await tx._txn([], tx._timeout(), then=jobs)
        return await original(tx)

    return [patch.object(Transaction, "_commit", commit)]


def commit_ignores_claim() -> Patches:
    """A transaction deletes its job without comparing the claim, so a worker that has lost the job commits too."""
    original = queue_claims.Claim.acknowledging

    def acknowledging(claim: queue_claims.Claim, *arguments: Any, **options: Any) -> Txn:
        return Txn(then=original(claim, *arguments, **options).then)

    return [patch.object(queue_claims.Claim, "acknowledging", acknowledging)]


def ack_follows_commit() -> Patches:
    """A transaction leaves its job to the worker, which acknowledges it after the commit."""
    return [patch.object(Transaction, "ack", lambda tx, job: None)]


def conflict_acknowledges_job() -> Patches:
    """A commit that has conflicted deletes its jobs all the same."""
    original = ack_requests.commit

    async def commit(client: Any, jobs: Any, txn: Txn, *arguments: Any) -> TxnResult:
        deletes = [each for job in jobs for each in job._claim.acknowledging().then]
        return await original(client, jobs, Txn(txn.compares, then=txn.then, otherwise=deletes), *arguments)

    return [patch.object(ack_requests, "commit", commit)]
