"""Acquires a lock in the cluster, and retries until a deadline without leaving an owner behind."""

import asyncio
import math
from abc import ABC, abstractmethod
from contextlib import suppress
from functools import partial
from typing import Final

from ostraka._core.leases.held import HeldLease
from ostraka._core.leases.lease import RETRY_PAUSE_S, WAIT_S, Leasing
from ostraka._protocol.codec import ms_of
from ostraka.errors import DeadlineExceeded, NoLeader, OstrakaError, OutcomeUnknown, Permanent, Retryable
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.lock_pb2 import AcquireResponse

SLACK_S: Final = 0.25
"""The time by which a request to acquire a lock may exceed the caller's `blocking_timeout`."""
FIRST_REQUEST_S: Final = 1.0
"""The minimum timeout of the first request for a lock, so that a very short `blocking_timeout` can still acquire a free
lock."""


async def release(leasing: Leasing, name: bytes, owner: int, reason: str = "", timeout: float | None = None) -> bool:
    """Remove `owner` from a lock or its queue, and return whether it held the lock. An owner of 0 means the holder."""
    command = Command()
    command.release.name = name
    command.release.owner = owner
    command.release.reason = reason
    command.release.force = not owner
    reply = await leasing.write(command, name, timeout)
    return reply.release.released


class Acquisition[Won](ABC):
    """Sends and retries the requests for one call that needs a lock. A subclass defines what an attempt does.

    Each attempt uses a new owner id (the id of the lock's holder or waiter), because the cluster may be about to remove
    an owner that has been absent. If an attempt may have left its id in the queue or holding the lock, that id is
    released before the next attempt.
    """

    def __init__(self, leasing: Leasing, name: bytes, ttl: float, label: str, limit: float, *, queues: bool) -> None:
        """`limit` is the longest wait in seconds. With `queues`, a request for a held lock joins its queue."""
        self._leasing = leasing
        self._clock = leasing.clock
        self._name = name
        self._ttl = ttl
        self._label = label
        self._queues = queues
        self._deadline = self._clock.now() + max(0.0, limit)
        self._request_s_min = FIRST_REQUEST_S if limit > 0 else math.inf
        """The shortest timeout of a request. A call that does not wait gets the client's timeout for its attempt."""
        self._owner = 0
        """The id under which this call may be queued for the lock or hold it, or 0 if there is none."""

    async def run(self) -> Won | None:
        """Make attempts until one succeeds, and return its result, or None if the time has run out."""
        failure: OstrakaError | None = None
        while True:
            self._leasing.check_open()
            try:
                if self._owner:  # The previous attempt may be queued or hold the lock, and would block this one.
                    await release(self._leasing, self._name, self._owner, timeout=self._request_s())
                    self._owner = 0
                    failure = None
                grant = await self._attempt()
                if grant:
                    return grant
                failure = None
            except (Retryable, OutcomeUnknown) as error:
                failure = _error_to_raise(failure, error)
                self._report(error.again())
                await self._leasing.caller.pause(min(self._deadline, self._clock.now() + RETRY_PAUSE_S))

            self._request_s_min = SLACK_S  # Only the first attempt may exceed the deadline by more than this.
            if self._clock.now() >= self._deadline:
                break

        if failure is not None:
            raise failure

        # The call may still be queued. Its withdrawal continues in the background if it takes longer than `SLACK_S`.
        withdrawal = self.withdraw()
        if withdrawal is not None:
            await self._leasing.caller.pause(self._clock.now() + SLACK_S, withdrawal)
        return None

    def withdraw(self) -> asyncio.Task[bool] | None:
        """Start to leave the lock's queue of waiters, or to release the lock if it was granted in the meantime."""
        owner, self._owner = self._owner, 0
        if not owner or self._leasing.is_closed:
            return None
        return self._leasing.begin(release(self._leasing, self._name, owner))

    @abstractmethod
    async def _attempt(self) -> Won | None:
        """Make one attempt, which begins while this call has no owner id. Return None if it did not succeed."""

    def _report(self, failure: OstrakaError | None) -> None:  # noqa: B027  # Overriding it is optional.
        """Record the error after which a request is retried, or None when a request has succeeded."""

    def _request_s(self) -> float:
        """Return the timeout of the next request."""
        left_s = self._deadline - self._clock.now()
        return min(self._leasing.timeout, max(left_s, self._request_s_min))

    async def _take_lock(self, value: bytes = b"") -> tuple[HeldLease, int] | None:
        """Request the lock under a new owner id, and return its lease and fencing token if it was granted."""
        owner = self._leasing.draw()
        self._owner = owner

        # The TTL counts from the time of sending, because the cluster cannot have started it any earlier.
        sent_at = self._clock.now()
        self._leasing.waiting[owner] = partial(release, self._leasing, self._name)
        try:
            response = await self._request(value)
            self._report(None)
            lasts_s = response.remaining_ms / 1000  # The time for which the lock lasts, counted from `sent_at`.

            # A response has a token if the lock was granted, and a position while the owner is in its queue.
            while response.position and self._clock.now() < self._deadline:
                sent_at = self._clock.now()
                latest = await self._wait(min(WAIT_S, self._deadline - sent_at))
                if latest is not None:  # During an outage, the owner is assumed to be still queued.
                    response = latest
                lasts_s = (response.waited_ms + response.remaining_ms) / 1000
            held = await self._confirm(sent_at, lasts_s) if response.token else None
        finally:
            del self._leasing.waiting[owner]

        self._leasing.check_open()
        if held is not None and held.is_valid(self._clock.now()):
            return held, response.token
        if not response.token and not response.position:  # The cluster does not have this id, so it needs no release.
            self._owner = 0
        return None

    async def _request(self, value: bytes) -> AcquireResponse:
        command = Command()
        request = command.acquire
        request.name = self._name
        request.owner = self._owner
        request.value = value
        request.ttl_ms = ms_of(self._ttl)
        request.no_wait = not self._queues
        request.by.CopyFrom(self._leasing.who(self._label))
        try:
            return (await self._leasing.write(command, self._name, self._request_s())).acquire
        except Retryable, Permanent:  # The request was definitely not applied.
            self._owner = 0
            raise

    async def _wait(self, seconds: float) -> AcquireResponse | None:
        """Wait in the lock's queue for up to `seconds`. Return the response, or None if the cluster is unavailable."""
        command = Command()
        name = self._name
        command.wait.name = name
        command.wait.owner = self._owner
        try:
            timeout = max(seconds, SLACK_S)
            reply = await self._leasing.caller.call(command.SerializeToString(), name, write=False, timeout=timeout)
        except Retryable:  # The cluster keeps the place in the queue for a while.
            await self._clock.sleep(RETRY_PAUSE_S)
            return None
        return reply.acquire

    async def _confirm(self, sent_at: float, lasts_s: float) -> HeldLease:
        """Return the lease of a newly acquired lock, after renewing it if too little of its TTL is certain to remain.

        That can be the case after a long wait, for two reasons. A response counts only the time spent at the latest
        leader, and the margin for clock drift grows with the wait.
        """
        held = HeldLease(self._owner, self._name, self._ttl)
        held.record_renewal(sent_at, lasts_s)
        if held.needs_renewal_before_use(self._clock.now()):
            await self._renew_once(held)
        return held

    async def _renew_once(self, held: HeldLease) -> None:
        with suppress(OutcomeUnknown, Retryable):  # The lease keeps the validity that it already had.
            await self._leasing.call(min(self._ttl, self._request_s())).renew(held)


def _error_to_raise(earlier: OstrakaError | None, latest: OstrakaError) -> OstrakaError:
    """Return which of two consecutive errors the caller gets if the time runs out."""
    # An outcome stays unknown until the owner id of its attempt has been released.
    if isinstance(earlier, OutcomeUnknown):
        return earlier

    # A timeout must not hide its cause.
    if isinstance(earlier, NoLeader) and type(latest) is DeadlineExceeded:
        return earlier
    return latest
