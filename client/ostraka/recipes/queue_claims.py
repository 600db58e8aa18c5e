"""The keys of a work queue, and the transactions that claim, acknowledge and release its jobs.

    _recipes/queue/<name>/counter            the id of the latest job
    _recipes/queue/<name>/jobs/<id>          the job's value; its version is the number of deliveries plus 1
    _recipes/queue/<name>/jobs/<id>/claim    a random owner id, with a lease of its own, while a worker holds the job

QUEUE.md lists the invariants.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, cast

from ostraka._client.base import core_of
from ostraka._codec import Bytes, Duration, as_bytes, ms_of
from ostraka._leases.acquisition import CONFIRMED_BELOW
from ostraka._leases.validity import HeldLease
from ostraka.errors import AnswerLost, JobLost, OstrakaError, OutcomeUnknown, Permanent, Retryable
from ostraka.recipes.keys import recipe_prefix
from ostraka.recipes.store import Store
from ostraka.txn import Delete, Get, Operation, Txn, absent, exists, value
from ostraka.v1 import common_pb2, kv_pb2
from ostraka.v1.kv_pb2 import UpdateRequest, UpdateResponse
from ostraka.values import TxnResult

CLAIM: Final = b"/claim"
ID_DIGITS: Final = 19
"""The width to which job ids are padded, so that the order of the keys is the order of the jobs."""


class Keys:
    """The name and the keys of one queue."""

    def __init__(self, name: Bytes) -> None:
        prefix = recipe_prefix("queue", name)
        self.name = as_bytes(name).decode(errors="backslashreplace")
        self.counter = prefix + b"counter"
        self.jobs = prefix + b"jobs/"
        """The prefix of all jobs and claims."""

    def __str__(self) -> str:
        return f"queue {self.name!r}"

    def job(self, job_id: int) -> bytes:
        """Return the key of a job."""
        return b"%b%0*d" % (self.jobs, ID_DIGITS, job_id)


class Claim:
    """One delivery of a job to this client. Its lease is renewed until the job is acknowledged or released.

    The lease is not renewed once nothing references the claim, because no code could finish the job any more.
    """

    def __init__(self, client: Store, keys: Keys, job: common_pb2.KeyValue, owner: bytes, held: HeldLease) -> None:
        self.id = int(job.key[-ID_DIGITS:])
        self.value = job.value
        self.deliveries = job.version
        self.name = f"job {self.id} of {keys}"
        self.held = held
        self.is_finished = False
        """Whether the job was acknowledged or released through this claim."""
        self.ack_was_tried = False
        self._client = client
        self._leasing = core_of(client).leasing
        self._keeper = self._leasing.keeper
        self._key = job.key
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

    async def ack(self, operations: Sequence[Operation[Any]], timeout: Duration | None) -> TxnResult:
        """Delete the job and execute `operations` atomically, if the claim still exists."""
        self.ack_was_tried = True
        if self.is_inherited:
            raise JobLost(f"{self.name} belongs to the parent of this process")
        if self.is_finished:
            raise RuntimeError(f"{self.name} was already acknowledged or released: call ack() at most once")
        claim = self._key + CLAIM
        was_in_doubt, self._ack_is_in_doubt = self._ack_is_in_doubt, True
        report, self.held.on_lost = self.held.on_lost, lambda: None  # A renewal may find the lease already ended.
        try:
            done = await self._client.txn(
                [value(claim) == self._owner],
                then=[*operations, Delete(self._key), Delete(claim)],
                otherwise=[Get(self._key)] if was_in_doubt else [],
                timeout=timeout,
            )
        except AnswerLost as lost:  # The transaction was applied, but its condition may have been false.
            raise OutcomeUnknown(f"the response to the acknowledgement of {self.name} was lost: {lost.why}") from None
        except (Retryable, Permanent, TypeError, ValueError) as error:
            self._ack_is_in_doubt = was_in_doubt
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
            raise OutcomeUnknown(f"{self.name} is finished, by the earlier acknowledgement or by another worker")
        self._ack_is_in_doubt = False
        raise JobLost(f"the claim on {self.name} ended before delivery {self.deliveries} was acknowledged")

    def release(self) -> asyncio.Task[TxnResult] | None:
        """Stop renewing the claim, and start to delete it. Return None if there is nothing to release."""
        if self.is_finished or self.is_inherited or self._leasing.is_closed:
            return None
        self.is_finished = True
        self._keeper.drop(self.held)
        return self._leasing.begin(_execute(self._client, _releasing(self._key, self._owner)))


async def claim_first(client: Store, keys: Keys, jobs: Sequence[bytes], ttl: float) -> Claim | None:
    """Claim the first of the jobs with these keys that is still unclaimed. Return None if there is none.

    The claim is not renewed yet. If the outcome is unknown, the claim is deleted, or else it expires.
    """
    leasing = core_of(client).leasing
    owner, sent_at = b"%d" % leasing.draw(), leasing.clock.now()
    try:
        done = await _execute(client, _claiming(jobs, owner, ttl))
    except (Retryable, Permanent):
        raise
    except OstrakaError as error:
        await _withdraw(client, jobs, owner)
        raise Retryable(f"a job of {keys} could not be claimed: {error.why}") from error
    while not done and done.results:
        done = done.results[0]  # type: ignore[assignment]
    if not done:
        return None
    delivered, claimed = cast("tuple[UpdateResponse, ...]", done.results)
    held = HeldLease(claimed.lease, delivered.prev_kv.key + CLAIM, ttl)
    held.renewed(sent_at, ttl)
    if not held.is_valid(leasing.clock.now() + ttl * CONFIRMED_BELOW):
        with suppress(OstrakaError):
            await leasing.call(ttl).renew(held)
    if leasing.is_closed or not held.is_valid(leasing.clock.now()):
        await _withdraw(client, [delivered.prev_kv.key], owner)
        return None
    return Claim(client, keys, delivered.prev_kv, owner, held)


def _claiming(jobs: Sequence[bytes], owner: bytes, ttl: float) -> Txn:
    """Return a transaction that claims the first job, with a nested transaction that falls back to the others."""
    job, claim = jobs[0], jobs[0] + CLAIM
    deliver = UpdateRequest(key=job, prev_kv=True)
    hold = UpdateRequest(key=claim, value=owner, expiry=UpdateRequest.SET, ttl_ms=ms_of(ttl))
    others = [_claiming(jobs[1:], owner, ttl)] if len(jobs) > 1 else []
    return Txn([exists(job), absent(claim)], then=[_Update(deliver), _Update(hold)], otherwise=others)


def _releasing(job: bytes, owner: bytes) -> Txn:
    """Return a transaction that deletes the claim of `owner`.

    It names the job too, so that it has the same lowest key as an abandoned claim and cannot be overtaken by it.
    """
    return Txn([exists(job), value(job + CLAIM) == owner], then=[Delete(job + CLAIM)])


async def _withdraw(client: Store, jobs: Sequence[bytes], owner: bytes) -> None:
    with suppress(OstrakaError):
        await client.txn(then=[_releasing(job, owner) for job in jobs])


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
