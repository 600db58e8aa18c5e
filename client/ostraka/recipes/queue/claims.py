"""The transactions that claim, acknowledge and release the jobs of a work queue. DESIGN.md lists the invariants.

A *claim* is a key with a lease that directly follows the key of a running job. Its value, the *owner*, identifies one
delivery. A *take* is one request for jobs, including its retries.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, cast

from ostraka._client.base import core_of
from ostraka._codec import Duration, key_value, ms_of
from ostraka._leases.validity import HeldLease
from ostraka.errors import AnswerLost, JobLost, OstrakaError, OutcomeUnknown, Permanent, Retryable
from ostraka.recipes.queue import puts
from ostraka.recipes.queue.combiner import Combiner
from ostraka.recipes.queue.keys import CLAIM, owner_of, take_id_of
from ostraka.recipes.queue.moves import CLOSED, UNUSED, Ending, Mover, describe
from ostraka.recipes.store import Store
from ostraka.txn import Compare, Delete, Expire, Get, Operation, Txn, absent, exists, value, version
from ostraka.v1 import kv_pb2
from ostraka.v1.kv_pb2 import UpdateRequest, UpdateResponse
from ostraka.values import KeyValue, TxnResult


@dataclass(eq=False, slots=True)
class Claimant:
    """The worker for which jobs are claimed."""

    mover: Mover
    """Supplies the worker's policy, and the client whose user owns the claims."""
    combiner: Combiner
    ttl: float
    holder: str = ""
    """The worker's name in listings of jobs."""
    take_id: int = 0
    """The id by which a retried take finds its claims, or 0 if the take has no id."""


class Claim:
    """One delivery of a job to this client. Its lease is renewed until the job is acknowledged or released.

    The lease is not renewed once nothing references the claim, because no code could finish the job any more.
    """

    def __init__(self, claimant: Claimant, job: KeyValue, owner: bytes, held: HeldLease) -> None:
        """Create a claim. `job` is the job's row after the claim has updated it, and `owner` the claim's value."""
        self.claimant = claimant
        self._mover = claimant.mover
        self.job = job
        self.owner = owner
        # Each claim has raised the version of the job's key by one.
        self.entry = self._mover.keys.entry(job.key).delivered(job.version - 1)
        self.name = f"job {self.entry.id} of {self._mover.keys}"
        self.held = held
        self.is_finished = False
        """Whether the job was acknowledged or released through this claim."""
        self.ack_was_tried = False
        """Whether the program has asked for an acknowledgement, so that the SDK must not send one of its own."""
        self.ack_error = ""
        """The description of the error with which the latest acknowledgement failed."""
        self._leasing = core_of(self._mover.client).leasing
        self._keeper = self._leasing.keeper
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

    @property
    def is_suspect(self) -> bool:
        """Whether the job was a suspect (`Policy.is_suspect`) when it was claimed."""
        return self._mover.policy.is_suspect(self.entry.delivered(-1))

    async def confirm(self) -> None:
        """Renew a new claim if little of its TTL is known to remain. If that fails, the claim may be lost."""
        held = self.held
        if held.needs_renewal_before_use(self._leasing.clock.now()):
            with suppress(OstrakaError):
                await self._leasing.call(held.ttl).renew(held)

    def keep(self) -> None:
        """Renew the claim for as long as it is referenced. Closing the client returns the job."""
        reference = weakref.ref(self)
        leasing = self._leasing
        report = leasing.reporter(None, None, self.name, kind="job", is_renewed=True)

        def on_lost() -> None:
            claim = reference()
            # With a policy, a job whose claim merely ends would count as abandoned by a worker that has died.
            if leasing.is_closed and claim is not None and claim._mover.policy:
                leasing.begin(claim._mover.put_back(claim.job, CLOSED))
            report()

        self.renew_while_referenced()
        self.held.on_lost = on_lost
        self._keeper.keep(self.held)

    def renew_while_referenced(self) -> None:
        """Let the renewals end with the last reference to the claim, and not with a `with` block."""
        reference = weakref.ref(self)
        self.held.in_use = lambda: reference() is not None

    async def ack(
        self,
        operations: Sequence[Operation[Any]],
        timeout: Duration | None,
        send: Callable[[], Awaitable[TxnResult]] | None = None,
    ) -> TxnResult:
        """Delete the job and execute `operations` atomically, if the claim still exists.

        `send` replaces the transaction, unless an earlier acknowledgement is in doubt.
        """
        self.ack_was_tried = True
        self.check_can_ack()
        was_in_doubt = self._ack_is_in_doubt
        # If the claim is gone but the job still exists, an earlier acknowledgement cannot have been applied.
        otherwise = [Get(self.job.key)] if was_in_doubt else []
        try:
            with self.sending_ack():
                if send is not None and not was_in_doubt:
                    done = await send()
                else:
                    done = await self._finish(operations, otherwise, timeout)
        except Retryable as error:
            if was_in_doubt:
                raise OutcomeUnknown(f"the earlier acknowledgement of {self.name} may have been applied") from error
            raise

        if done:
            self.note_acknowledged()
            return TxnResult(done.revision, True, done.results[: len(operations)], tuple(operations))

        # The claim has ended. An earlier acknowledgement stays in doubt only if the job no longer exists either.
        is_job_gone = was_in_doubt and done.results[0] is None
        self._ack_is_in_doubt = is_job_gone
        raise self.note_lost()

    def check_can_ack(self) -> None:
        """Raise JobLost if the claim belongs to another process, or RuntimeError if it is finished."""
        if self.is_inherited:
            raise JobLost(f"{self.name} belongs to the parent of this process")
        if self.is_finished:
            raise RuntimeError(
                f"{self.name} was already acknowledged or released: finish a job at most once, with only one of "
                "job.ack(), tx.ack(), release(), fail() and postpone()"
            )

    @contextmanager
    def sending_ack(self) -> Iterator[None]:
        """Record whether the acknowledgement that a `with` block sends stays in doubt."""
        was_in_doubt = self._ack_is_in_doubt
        self._ack_is_in_doubt = True
        report = self.held.on_lost
        # The acknowledgement ends the claim's lease. A concurrent renewal must not report that as a loss.
        self.held.on_lost = lambda: None
        try:
            yield
        except AnswerLost as lost:  # The transaction was applied, but its condition may have been false.
            raise OutcomeUnknown(f"the response to the acknowledgement of {self.name} was lost: {lost.why}") from None
        except (Retryable, Permanent, TypeError, ValueError) as error:
            self._ack_is_in_doubt = was_in_doubt
            self.ack_error = describe(error)
            raise
        else:
            self._ack_is_in_doubt = was_in_doubt
        finally:
            self.held.on_lost = report

    def note_acknowledged(self) -> None:
        """Record that the cluster has confirmed the acknowledgement."""
        self._keeper.drop(self.held)
        self.held.is_lost = False
        self.is_finished = True

    def note_lost(self) -> OstrakaError:
        """Record that the claim no longer exists, and return the error for the acknowledgement.

        The error is JobLost if no acknowledgement of this delivery can have been applied, and otherwise OutcomeUnknown.
        """
        self._keeper.drop(self.held)
        self.held.is_lost = True
        if self._ack_is_in_doubt:
            return OutcomeUnknown(f"{self.name} was finished by the earlier acknowledgement, or another worker took it")
        return JobLost(f"the claim on {self.name} ended before delivery {self.entry.deliveries} was acknowledged")

    def markers_passed_on(self, operations: Sequence[Operation[Any]]) -> list[bytes]:
        """Return the job's marker if the operations add a job with the same deduplication key, and otherwise none."""
        keys = self._mover.keys
        key = self.entry.key
        if key and any(job.queue == keys.raw_name and job.key == key for job in puts.enqueued(operations)):
            return [keys.marker(key)]
        return []

    def acknowledging(self, operations: Sequence[Operation[Any]] = (), *, frees_key: bool = True) -> Txn:
        """Return the transaction that acknowledges the job. `frees_key` deletes the marker of its deduplication key."""
        claim = self.job.key + CLAIM
        then = [*operations, Delete(self.job.key), Delete(claim)]
        if frees_key and self.entry.key:
            then.append(Delete(self._mover.keys.marker(self.entry.key)))
        return Txn([value(claim) == self.owner], then=then)

    async def _finish(
        self, operations: Sequence[Operation[Any]], otherwise: Sequence[Operation[Any]], timeout: Duration | None
    ) -> TxnResult:
        client = self._mover.client
        passed_on = self.markers_passed_on(operations)
        txn = self.acknowledging(operations, frees_key=not passed_on)
        if otherwise:
            txn = Txn(txn.compares, then=txn.then, otherwise=otherwise)

        if passed_on:
            return await puts.execute(client, txn, None, timeout, freed=passed_on)
        if operations or timeout is not None:
            return await client.txn(txn.compares, then=txn.then, otherwise=otherwise, timeout=timeout)
        return await self.claimant.combiner.execute(txn, self.job.key)

    def discard(self) -> None:
        """Start to return a job that no worker has received, unless a retry of its take has found the claim."""
        self.release(UNUSED, [_is_untouched(self.job.key)])

    def release(self, ending: Ending, conditions: Sequence[Compare] = ()) -> asyncio.Task[Any] | None:
        """Stop renewing the claim, and start to return the job. Return None if there is nothing to release."""
        if self.is_finished or self.is_inherited or self._leasing.is_closed:
            return None
        self.is_finished = True
        self._keeper.drop(self.held)
        if self._mover.policy or ending.needs_move:
            return self._leasing.begin(self._mover.put_back(self.job, ending, conditions))
        return self._leasing.begin(_execute(self._mover.client, _releasing(self.job.key, self.owner), conditions))


async def claim_first(claimant: Claimant, jobs: Sequence[bytes]) -> Claim | None:
    """Claim the first of the jobs with these keys that is still available. Return None if there is none.

    The claim is not renewed yet. If the outcome is unknown, the claim is deleted, or else it expires.
    """
    mover = claimant.mover
    ttl = claimant.ttl
    leasing = core_of(mover.client).leasing
    owner = owner_of(claimant.take_id, leasing.draw(), claimant.holder)
    sent_at = leasing.clock.now()
    try:
        done = await claimant.combiner.execute(_claiming(jobs, owner, ttl, only_new=bool(mover.policy)), jobs[0])
    except (Retryable, Permanent):
        raise
    except OstrakaError as error:
        await _withdraw(mover, jobs, owner, ttl)
        raise Retryable(f"a job of {mover.keys} could not be claimed: {error.why}") from error

    # Each further candidate has a transaction that is nested in the `otherwise` branch of the previous one.
    while not done and done.results:
        done = done.results[0]  # type: ignore[assignment]
    if not done:
        return None

    delivered, claimed = cast("tuple[UpdateResponse, ...]", done.results)
    job = key_value(delivered.prev_kv)
    held = HeldLease(claimed.lease, job.key + CLAIM, ttl)
    held.renewed(sent_at, ttl)
    claim = Claim(claimant, job._replace(version=job.version + 1), owner, held)
    await claim.confirm()
    if not leasing.is_closed and not claim.is_lost:
        return claim

    # The claim cannot be used, so the job is returned.
    if mover.policy:
        with suppress(OstrakaError):
            await mover.put_back(claim.job, UNUSED, [_is_untouched(job.key)])
    else:
        await _withdraw(mover, [job.key], owner, ttl)
    return None


async def claim_again(claimant: Claimant, job: bytes) -> Claim | None:
    """Return the claim that an earlier attempt of the claimant's take has on a job, or None if there is none.

    This updates the claim's key, so that the earlier attempt can no longer discard it. It also renews the claim, which
    fails for another user.
    """
    client = claimant.mover.client
    key = job + CLAIM
    found = await client.get(key)
    if found is None or take_id_of(found.value) != claimant.take_id:
        return None

    read = Get(job)
    touch = _Update(UpdateRequest(key=key))
    try:
        done = await client.txn([exists(job), value(key) == found.value], then=[read, touch])
        if not done:
            return None
        held = HeldLease(done[touch].lease, key, claimant.ttl)
        await core_of(client).leasing.call(core_of(client).timeout).renew(held)
    except (OutcomeUnknown, AnswerLost) as error:
        raise Retryable(f"a job of {claimant.mover.keys} could not be claimed again: {error.why}") from error
    claim = Claim(claimant, cast("KeyValue", done[read]), found.value, held)
    return None if claim.is_lost else claim


def _is_untouched(job: bytes) -> Compare:
    """Return the condition that `claim_again` has not found the claim on a job, which raises its version to 2."""
    return version(job + CLAIM) < 2


def _claiming(jobs: Sequence[bytes], owner: bytes, ttl: float, *, only_new: bool) -> Txn:
    """Return a transaction that claims the first job, with a nested transaction that falls back to the others.

    With `only_new`, it skips a key that has been claimed before.
    """
    job = jobs[0]
    claim = job + CLAIM
    deliver = UpdateRequest(key=job, prev_kv=True)
    hold = UpdateRequest(key=claim, value=owner, expiry=UpdateRequest.SET, ttl_ms=ms_of(ttl))
    others = [_claiming(jobs[1:], owner, ttl, only_new=only_new)] if len(jobs) > 1 else []
    compares = [version(job) == 1] if only_new else [exists(job), absent(claim)]
    return Txn(compares, then=[_Update(deliver), _Update(hold)], otherwise=others)


def _releasing(job: bytes, owner: bytes) -> Txn:
    """Return a transaction that deletes the claim of `owner`.

    It compares the job's key too, so that it has the same lowest key as the transaction that made the claim. If that
    transaction is still in flight, the writer then keeps it from being applied after this one.
    """
    return Txn([exists(job), value(job + CLAIM) == owner], then=[Delete(job + CLAIM)])


async def _withdraw(mover: Mover, jobs: Sequence[bytes], owner: bytes, ttl: float) -> None:
    """Return the job that `owner` may have claimed, as `Claim.discard` does."""
    releases = []
    for job in jobs:
        release = _releasing(job, owner)
        releases.append(Txn([*release.compares, _is_untouched(job)], then=release.then))

    with suppress(OstrakaError):
        if not mover.policy:
            await mover.client.txn(then=releases)
            return

        # With a policy, the job must be moved, for which its row is needed. `Expire` turns the read into a write, so
        # that it is ordered after a claim that is still in flight. As a side effect, the claim's version becomes 2.
        reads = [
            Txn(release.compares, then=[Get(job), Expire(job + CLAIM, ttl)])
            for job, release in zip(jobs, releases, strict=True)
        ]
        done = await mover.client.txn(then=reads)
        for read in reads:
            found = done[read]
            if found:
                row = cast("KeyValue", found.results[0])
                await mover.put_back(row, UNUSED, [version(row.key + CLAIM) == 2])


async def _execute(client: Store, txn: Txn, conditions: Sequence[Compare]) -> TxnResult:
    return await client.txn([*txn.compares, *conditions], then=txn.then)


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
