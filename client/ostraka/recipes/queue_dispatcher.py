"""Finds and claims jobs for all callers that are waiting in `take` on one queue object.

The callers share each read of the head of the queue and one watch, and they never compete for the same job.
"""

from __future__ import annotations

import asyncio
import math
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from ostraka._client.base import core_of
from ostraka._leases.lease import RETRY_PAUSE_S
from ostraka.errors import Compacted, NotUpgraded, OstrakaError, QueueEmpty, Retryable
from ostraka.position import Position
from ostraka.recipes.queue_claims import Claim, claim_first
from ostraka.recipes.queue_combiner import Combiner
from ostraka.recipes.queue_head import Head
from ostraka.recipes.queue_keys import CLAIM
from ostraka.recipes.queue_moves import UNUSED, Mover, Promotion
from ostraka.recipes.queue_time import estimate_ms, read_ms
from ostraka.values import Event, KeyValue
from ostraka.watches import Watch

CANDIDATES_MAX: Final = 8
"""The number of jobs that one transaction tries to claim in turn. It is the cluster's limit on nesting."""
CONTENDED_ROUNDS: Final = 16
"""The number of rounds after a conflict in which claims have several candidates. Such claims cannot be batched."""
TAKERS_MAX: Final = 256
"""The number of callers that one round serves."""
LAST_ATTEMPT_S: Final = 1.0
"""The time by which a `take` may exceed its timeout, in order to find out whether the queue is empty."""
DELAYED_CHECK_S: Final = 0.5
"""The time between two checks for delayed jobs that are due, while there are ready jobs to take.

While a suspect runs, it is also the time between two checks for the end of that job.
"""
SLEEP_S_MAX: Final = 600.0
"""The longest wait for a delayed job. It bounds the effect of a clock that drifts or is corrected."""


@dataclass(eq=False, slots=True)
class _Taker:
    """A call of `take` that has no job yet."""

    result: asyncio.Future[Claim | Exception]
    is_overdue: bool
    """Whether the call ends as soon as a read finds no job for it."""


class Dispatcher:
    """Serves the waiting callers in the order of their calls. Its task runs only while a caller is waiting."""

    def __init__(self, mover: Mover, ttl: float) -> None:
        self._mover = mover
        self._combiner = Combiner(mover.client)
        self._client = client = mover.client
        self._leasing = core_of(client).leasing
        self._watching = core_of(client).watching
        self._keys = mover.keys
        self._ttl = ttl
        self._takers: deque[_Taker] = deque()
        self._task: asyncio.Task[None] | None = None
        self._watch: Watch | None = None
        self._failure: Retryable | None = None
        """The error of the latest round, if it failed."""
        self._contended_rounds = 0
        self._head = Head(client, mover.keys)
        self._next_check_at = -math.inf
        """When a round that finds ready jobs must next look for delayed ones."""
        self._suspect: Callable[[], Claim | None] = lambda: None
        """A weak reference to the latest claim on a suspect (`Policy.is_suspect`)."""

    @property
    def is_inherited(self) -> bool:
        """Whether the dispatcher belongs to the process from which this one was forked."""
        return self._watching.successor is not None

    async def take(self, seconds: float) -> Claim:
        """Return a claim on the oldest available job. Raises QueueEmpty if there is none within `seconds`."""
        leasing = self._leasing
        leasing.check_open()
        taker = _Taker(leasing.caller.check_loop().create_future(), is_overdue=not seconds)
        self._takers.append(taker)
        if self._task is None or self._task.done():
            self._task = self._watching.background.start(self._run())
        try:
            if seconds:
                await leasing.caller.pause(leasing.clock.now() + seconds, taker.result)
            if not taker.result.done():
                taker.is_overdue = True
                await self._stop_watching()
                grace = min(LAST_ATTEMPT_S, leasing.timeout) if seconds else leasing.timeout
                await leasing.caller.pause(leasing.clock.now() + grace, taker.result)
        except BaseException:
            if taker.result.done() and isinstance(claim := taker.result.result(), Claim):
                claim.release(UNUSED)
            raise
        finally:
            if not taker.result.done():
                self._takers.remove(taker)
                if not self._takers:
                    await self._stop_watching()
        leasing.check_open()
        if not taker.result.done():
            why = f"{self._keys} did not respond in time"
            raise self._failure.again() if self._failure else self._watching.caller.timed_out(why)
        if isinstance(result := taker.result.result(), Exception):
            raise result
        return result

    async def ack_and_take(self, claim: Claim) -> Claim | None:
        """Acknowledge a job, and return a claim on the next one if that costs no further round trip."""
        await claim.ack((), None)
        return None

    async def _stop_watching(self) -> None:
        """End the wait for a change, if there is one. This never suspends."""
        if self._watch is not None:
            await self._watch.close()

    async def _run(self) -> None:
        while self._takers:
            try:
                self._leasing.check_open()
                await self._round()
            except Compacted:  # The next round reads the current state.
                pass
            except Retryable as error:
                self._failure = error.again()
                await self._leasing.caller.pause(self._leasing.clock.now() + RETRY_PAUSE_S)
            except Exception as error:  # Even a bug must reach the callers, or they would wait forever.
                while self._takers:
                    self._takers.popleft().result.set_result(
                        error.again() if isinstance(error, OstrakaError) else error
                    )

    async def _round(self) -> None:
        """Read the head of the queue, and then either claim jobs or wait for a change."""
        overdue = [taker for taker in self._takers if taker.is_overdue]
        wanted = min(len(self._takers), TAKERS_MAX) + CANDIDATES_MAX
        if self._mover.policy.backoff and not estimate_ms(core := core_of(self._client)):
            await read_ms(core, core.timeout)  # An older cluster is rejected before a job has been claimed.
        self._head.skips = self._is_suspect if self._runs_suspect else None
        found = await self._head.available(wanted)
        self._failure = None
        if not isinstance(found, Position):
            return await self._serve(found, wanted)
        due = await self._promote(wanted) if self._head.has_delayed else Promotion()
        if due.jobs:
            return None
        for taker in overdue:
            if taker in self._takers:
                self._takers.remove(taker)
                taker.result.set_result(QueueEmpty(f"{self._keys} had no available job within the timeout"))
        if self._takers and not any(taker.is_overdue for taker in self._takers):
            await self._wait_for_a_job(found, due)
        return None

    @property
    def _runs_suspect(self) -> bool:
        return (claim := self._suspect()) is not None and not (claim.is_finished or claim.is_lost)

    def _is_suspect(self, job: KeyValue) -> bool:
        return job.version == 1 and self._mover.policy.is_suspect(self._keys.entry(job.key))

    async def _serve(self, found: Sequence[KeyValue], wanted: int) -> None:
        """Claim the jobs that a read has found, unless some of them were abandoned and must be moved first."""
        if self._mover.policy and (abandoned := [job for job in found if job.version > 1]):
            return await self._mover.recover(abandoned)
        if self._head.has_delayed is False:
            self._next_check_at = self._leasing.clock.now() + DELAYED_CHECK_S
        elif self._leasing.clock.now() >= self._next_check_at:
            with suppress(Retryable):  # The ready jobs can still be claimed.
                await self._promote(wanted)
        suspects = [job.key for job in found if self._is_suspect(job)] if self._mover.policy.max_deliveries else []
        waiting = set(suspects[1:])
        jobs = [job.key for job in found if job.key not in waiting]
        candidates = CANDIDATES_MAX if self._contended_rounds else 1
        if count := min(len(jobs), len(self._takers)):
            await self._claim([jobs[at : at + candidates] for at in range(count)])
        return None

    async def _promote(self, wanted: int) -> Promotion:
        """Make delayed jobs ready if they are due."""
        try:
            due = await self._mover.promote(wanted)
        except NotUpgraded:  # Another node has reported the time before, so an upgrade is in progress.
            due = Promotion(wait_s=DELAYED_CHECK_S)
        finally:
            self._next_check_at = self._leasing.clock.now() + DELAYED_CHECK_S
        if due.jobs:
            self._head.include(min(due.jobs))
        if due.wait_s < DELAYED_CHECK_S:
            self._next_check_at = self._leasing.clock.now() + due.wait_s
        return due

    async def _claim(self, candidates: Sequence[Sequence[bytes]]) -> None:
        """Make one claim for each list of candidates. The client waits briefly for these tasks when it closes."""
        self._contended_rounds = max(0, self._contended_rounds - 1)
        await asyncio.wait(tasks := [self._leasing.begin(self._claim_one(jobs)) for jobs in candidates])
        for task in tasks:
            task.result()

    async def _claim_one(self, jobs: Sequence[bytes]) -> None:
        claim = await claim_first(self._mover, self._combiner, jobs, self._ttl)
        if claim is None or claim.held.key != jobs[0] + CLAIM:
            self._contended_rounds = CONTENDED_ROUNDS
        if claim is None:
            return
        if not self._takers:
            claim.release(UNUSED)
            return
        claim.keep()
        if self._mover.policy.is_suspect(claim.entry.delivered(-1)):
            self._suspect = weakref.ref(claim)
        self._takers.popleft().result.set_result(claim)

    async def _wait_for_a_job(self, position: Position, due: Promotion) -> None:
        """Wait until a job may have become available after `position`, or until `_stop_watching` is called."""
        clock = self._leasing.clock
        wait_s = due.wait_s if self._head.skips is None else min(due.wait_s, DELAYED_CHECK_S)
        until = clock.now() + min(wait_s, SLEEP_S_MAX) if wait_s < math.inf else None
        self._watch = watch = self._client.watch(self._keys.jobs, self._keys.end, after=position)
        try:
            while events := await watch.poll_revision(until and max(0.0, until - clock.now())):
                if _offers_a_job(events, due.next_key or self._keys.end):
                    break
        finally:
            self._watch = None
            await watch.close()


def _offers_a_job(events: Sequence[Event], next_delayed: bytes) -> bool:
    """Return whether one revision adds a job that precedes the next delayed one, or deletes a claim without its job."""
    deleted = {event.key for event in events if event.kind == "delete"}
    is_added = any(each.version == 1 and each.key < next_delayed and not each.key.endswith(CLAIM) for each in events)
    return is_added or any(key.removesuffix(CLAIM) not in deleted for key in deleted)
