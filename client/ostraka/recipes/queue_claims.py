"""The transactions that claim, acknowledge and release the jobs of a work queue. QUEUE.md lists the invariants."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, cast

from ostraka._client.base import core_of
from ostraka._codec import Duration, key_value, ms_of
from ostraka._leases.acquisition import CONFIRMED_BELOW
from ostraka._leases.validity import HeldLease
from ostraka.errors import AnswerLost, JobLost, OstrakaError, OutcomeUnknown, Permanent, Retryable
from ostraka.recipes import queue_puts
from ostraka.recipes.queue_combiner import Combiner
from ostraka.recipes.queue_keys import CLAIM
from ostraka.recipes.queue_moves import CLOSED, UNUSED, Ending, Mover, describe
from ostraka.recipes.store import Store
from ostraka.txn import Delete, Expire, Get, Operation, Txn, absent, exists, value, version
from ostraka.v1 import kv_pb2
from ostraka.v1.kv_pb2 import UpdateRequest, UpdateResponse
from ostraka.values import KeyValue, TxnResult


class Claim:
    """One delivery of a job to this client. Its lease is renewed until the job is acknowledged or released.

    The lease is not renewed once nothing references the claim, because no code could finish the job any more.
    """

    def __init__(self, mover: Mover, combiner: Combiner, job: KeyValue, owner: bytes, held: HeldLease) -> None:
        """Create a claim. `job` is the job's row after the claim has updated it."""
        self.job = job
        self.entry = mover.keys.entry(job.key).delivered(job.version - 1)
        self.name = f"job {self.entry.id} of {mover.keys}"
        self.held = held
        self.is_finished = False
        """Whether the job was acknowledged or released through this claim."""
        self.ack_was_tried = False
        self.ack_error = ""
        """The description of the error with which the latest acknowledgement failed."""
        self._mover = mover
        self._combiner = combiner
        self._leasing = core_of(mover.client).leasing
        self._keeper = self._leasing.keeper
        self._owner = owner
        self._ack_is_in_doubt = False

    @property
    def is_inherited(self) -> bool:
        """Whether the claim belongs to the process from which this one was forked."""
        return self._keeper is not self._leasing.keeper

    @property
    def is_lost(self) -> bool:
        """Whether the claim may have ended before the job was acknowledged or released."""
        if self.is_finished:
            return self.held.is_lost
        return self.is_inherited or not self.held.is_valid(self._leasing.clock.now())

    def keep(self) -> None:
        """Renew the claim for as long as it is referenced. Closing the client returns the job."""
        reference, leasing = weakref.ref(self), self._leasing
        report = leasing.reporter(None, None, self.name, is_renewed=True)

        def on_lost() -> None:
            if leasing.is_closed and (claim := reference()) is not None and claim._mover.policy:
                leasing.begin(claim._mover.put_back(claim.job, CLOSED))
            report()

        self.held.in_use, self.held.on_lost = lambda: reference() is not None, on_lost
        self._keeper.keep(self.held)

    async def ack(self, operations: Sequence[Operation[Any]], timeout: Duration | None) -> TxnResult:
        """Delete the job and execute `operations` atomically, if the claim still exists."""
        self.ack_was_tried = True
        if self.is_inherited:
            raise JobLost(f"{self.name} belongs to the parent of this process")
        if self.is_finished:
            raise RuntimeError(f"{self.name} was already acknowledged or released: call ack() at most once")
        was_in_doubt, self._ack_is_in_doubt = self._ack_is_in_doubt, True
        report, self.held.on_lost = self.held.on_lost, lambda: None  # A renewal may find the lease already ended.
        try:
            done = await self._finish(operations, [Get(self.job.key)] if was_in_doubt else [], timeout)
        except AnswerLost as lost:  # The transaction was applied, but its condition may have been false.
            raise OutcomeUnknown(f"the response to the acknowledgement of {self.name} was lost: {lost.why}") from None
        except (Retryable, Permanent, TypeError, ValueError) as error:
            self._ack_is_in_doubt, self.ack_error = was_in_doubt, describe(error)
            if was_in_doubt and isinstance(error, Retryable):
                raise OutcomeUnknown(f"the earlier acknowledgement of {self.name} may have been applied") from error
            raise
        finally:
            self.held.on_lost = report
        self._keeper.drop(self.held)
        self.held.is_lost = not done
        if done:
            self.is_finished = True
            return TxnResult(done.revision, True, done.results[: len(operations)], tuple(operations))
        if was_in_doubt and done.results[0] is None:
            raise OutcomeUnknown(f"{self.name} was finished by the earlier acknowledgement, or another worker took it")
        self._ack_is_in_doubt = False
        raise JobLost(f"the claim on {self.name} ended before delivery {self.entry.deliveries} was acknowledged")

    async def _finish(
        self, operations: Sequence[Operation[Any]], otherwise: Sequence[Operation[Any]], timeout: Duration | None
    ) -> TxnResult:
        client, keys, claim = self._mover.client, self._mover.keys, self.job.key + CLAIM
        compares, then = [value(claim) == self._owner], [*operations, Delete(self.job.key), Delete(claim)]
        if key := self.entry.key:
            if any((each.queue, each.key) == (keys.raw_name, key) for each in queue_puts.enqueued(operations)):
                txn = Txn(compares, then=then, otherwise=otherwise)  # The job passes its key on to its successor.
                return await queue_puts.execute(client, txn, None, timeout, freed=keys.marker(key))
            then.append(Delete(keys.marker(key)))
        if operations or timeout is not None:
            return await client.txn(compares, then=then, otherwise=otherwise, timeout=timeout)
        return await self._combiner.execute(Txn(compares, then=then, otherwise=otherwise), self.job.key)

    def release(self, ending: Ending) -> asyncio.Task[Any] | None:
        """Stop renewing the claim, and start to return the job. Return None if there is nothing to release."""
        if self.is_finished or self.is_inherited or self._leasing.is_closed:
            return None
        self.is_finished = True
        self._keeper.drop(self.held)
        if self._mover.policy or ending.needs_move:
            return self._leasing.begin(self._mover.put_back(self.job, ending))
        return self._leasing.begin(_execute(self._mover.client, _releasing(self.job.key, self._owner)))


async def claim_first(mover: Mover, combiner: Combiner, jobs: Sequence[bytes], ttl: float) -> Claim | None:
    """Claim the first of the jobs with these keys that is still available. Return None if there is none.

    The claim is not renewed yet. If the outcome is unknown, the claim is deleted, or else it expires.
    """
    leasing = core_of(mover.client).leasing
    who = leasing.who("")
    owner = f"{leasing.draw()} {who.host}:{who.pid}".encode()
    sent_at = leasing.clock.now()
    try:
        done = await combiner.execute(_claiming(jobs, owner, ttl, only_new=bool(mover.policy)), jobs[0])
    except (Retryable, Permanent):
        raise
    except OstrakaError as error:
        await _withdraw(mover, jobs, owner, ttl)
        raise Retryable(f"a job of {mover.keys} could not be claimed: {error.why}") from error
    while not done and done.results:
        done = done.results[0]  # type: ignore[assignment]
    if not done:
        return None
    delivered, claimed = cast("tuple[UpdateResponse, ...]", done.results)
    job = key_value(delivered.prev_kv)
    held = HeldLease(claimed.lease, job.key + CLAIM, ttl)
    held.renewed(sent_at, ttl)
    if not held.is_valid(leasing.clock.now() + ttl * CONFIRMED_BELOW):
        with suppress(OstrakaError):
            await leasing.call(ttl).renew(held)
    job = job._replace(version=job.version + 1)
    if not leasing.is_closed and held.is_valid(leasing.clock.now()):
        return Claim(mover, combiner, job, owner, held)
    with suppress(OstrakaError):
        await (mover.put_back(job, UNUSED) if mover.policy else _withdraw(mover, [job.key], owner, ttl))
    return None


def _claiming(jobs: Sequence[bytes], owner: bytes, ttl: float, *, only_new: bool) -> Txn:
    """Return a transaction that claims the first job, with a nested transaction that falls back to the others.

    With `only_new`, it skips a key that has been claimed before.
    """
    job, claim = jobs[0], jobs[0] + CLAIM
    deliver = UpdateRequest(key=job, prev_kv=True)
    hold = UpdateRequest(key=claim, value=owner, expiry=UpdateRequest.SET, ttl_ms=ms_of(ttl))
    others = [_claiming(jobs[1:], owner, ttl, only_new=only_new)] if len(jobs) > 1 else []
    compares = [version(job) == 1] if only_new else [exists(job), absent(claim)]
    return Txn(compares, then=[_Update(deliver), _Update(hold)], otherwise=others)


def _releasing(job: bytes, owner: bytes) -> Txn:
    """Return a transaction that deletes the claim of `owner`.

    It names the job too, so that it has the same lowest key as an abandoned claim and cannot be overtaken by it.
    """
    return Txn([exists(job), value(job + CLAIM) == owner], then=[Delete(job + CLAIM)])


async def _withdraw(mover: Mover, jobs: Sequence[bytes], owner: bytes, ttl: float) -> None:
    """Return the job that `owner` may have claimed, if possible without using up one of its attempts."""
    releases = [_releasing(job, owner) for job in jobs]
    with suppress(OstrakaError):
        if not mover.policy:
            await mover.client.txn(then=releases)
            return
        # The write makes this follow the claim, if that is still in flight.
        reads = [
            Txn(each.compares, then=[Get(job), Expire(job + CLAIM, ttl)])
            for job, each in zip(jobs, releases, strict=True)
        ]
        done = await mover.client.txn(then=reads)
        for found in filter(None, (done[each] for each in reads)):
            await mover.put_back(cast("KeyValue", found.results[0]), UNUSED)


async def _execute(client: Store, txn: Txn) -> TxnResult:
    return await client.txn(txn.compares, then=txn.then, otherwise=txn.otherwise)


class _Update(Operation[UpdateResponse]):
    """An update whose result is the whole response, which includes the id of the new lease."""

    writes = True

    def __init__(self, request: UpdateRequest) -> None:
        self._request = request

    def put_into(self, operation: kv_pb2.Operation) -> None:
        operation.update.CopyFrom(self._request)

    def result(self, response: kv_pb2.OperationResponse) -> UpdateResponse:
        return response.update

    def _single_key(self) -> bytes:
        return self._request.key
