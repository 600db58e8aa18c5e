"""Gets jobs for the callers of `take` on one queue object: from a node, or on an older cluster by claiming them."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable
from typing import Final

from ostraka._client.base import core_of
from ostraka._leases.lease import Leasing
from ostraka._shared.levels import SERVICE_LEVEL
from ostraka.errors import NotUpgraded, OstrakaError, OutcomeUnknown, QueueEmpty, Retryable, Unsupported
from ostraka.recipes.queue.claims import Claim, Claimant
from ostraka.recipes.queue.combiner import Combiner
from ostraka.recipes.queue.head import FloorHead
from ostraka.recipes.queue.line import Line, Taker
from ostraka.recipes.queue.matcher import Matcher
from ostraka.recipes.queue.moves import UNUSED, Mover
from ostraka.recipes.queue.remote import RemoteLine, RemoteTake
from ostraka.v1.queue_pb2 import AcknowledgeJobResponse, TakeJobsResponse
from ostraka.values import TxnResult

SERVICE_RETRY_S: Final = 60.0
"""The time for which a queue object claims its jobs itself after a node or a proxy has not offered the service."""
UPGRADE_LAG_S: Final = 1.0
"""The time for which a queue object claims its jobs itself after a node has lacked the service's feature level.

Another node has reported that level, and a level is never lowered, so the first node is only lagging.
"""
LAYOUT_WAIT_S: Final = 0.5
"""The longest time for which a new client's `take` waits to learn the feature level."""
COMBINED_ACKS_MAX: Final = 4
"""The maximum number of concurrent acknowledgements that also ask for the next job.

Beyond it, one batch of acknowledgements and one batch of takes cost less than the combined requests.
"""


class Dispatcher:
    """Serves the callers of one queue object in the order of their calls."""

    def __init__(self, mover: Mover, ttl: float) -> None:
        core = core_of(mover.client)
        self._leasing = core.leasing
        self._keys = mover.keys
        self._claimant = Claimant(mover, Combiner(mover.client), ttl)
        self._suspect = _Suspect()
        self._service = _Service(core.leasing)
        self._own_line = _OwnLine(mover, self._service.is_offered)
        self._remote_line = RemoteLine(self._claimant, self._suspect.is_running)
        self._combined_acks = 0
        """The number of acknowledgements in flight that also ask for the next job."""

    async def take(self, seconds: float) -> Claim:
        """Return a claim on the oldest available job. Raises QueueEmpty if there is none within `seconds`."""
        leasing = self._leasing
        leasing.check_open()
        deadline = leasing.clock.now() + seconds
        who = leasing.who("")
        self._claimant.holder = f"{who.host}:{who.pid}"

        # The feature level decides who claims the jobs, and a new client does not know it yet.
        if not leasing.caller.router.feature_level:
            await leasing.caller.wait_for_first_refresh(leasing.clock.now() + min(LAYOUT_WAIT_S, leasing.timeout))

        while True:
            line: Line = self._remote_line if self._service.is_offered() else self._own_line
            taker = Taker(self._claimant, group=None, skips_suspects=self._suspect.is_running)
            try:
                claims = await line.wait(taker, max(0.0, deadline - leasing.clock.now()))
            except _ServiceIsOffered:
                continue
            except (Unsupported, NotUpgraded) as error:
                if line is self._own_line:
                    raise
                # The service has rejected the take, so this object claims its own jobs for a while.
                pause_s = SERVICE_RETRY_S if isinstance(error, Unsupported) else UPGRADE_LAG_S
                self._service.avoided_until = leasing.clock.now() + pause_s
                continue

            if not claims:
                raise QueueEmpty(f"{self._keys} had no available job within the timeout")
            if self._keep_or_release(claims[0]):
                return claims[0]

    async def ack_and_take(self, claim: Claim) -> Claim | None:
        """Acknowledge a job, and return a claim on the next one if that costs no further round trip.

        It raises the errors of `Claim.ack`, and never waits for a job.
        """
        has_waiting_callers = len(self._remote_line) > 0  # They come first for the next job.
        if not self._service.is_offered() or has_waiting_callers or self._combined_acks >= COMBINED_ACKS_MAX:
            await claim.ack(operations=(), timeout=None)
            return None

        take = RemoteTake(self._claimant, self._suspect.is_running)
        self._combined_acks += 1
        try:
            response = await self._ack_through_service(claim, take)
            if not response.HasField("next"):
                return None
            return await self._accept_next(take, response.next)
        finally:
            self._combined_acks -= 1
            take.withdraw()  # This has no effect if the take's response has been accepted.

    async def _accept_next(self, take: RemoteTake, response: TakeJobsResponse) -> Claim | None:
        """Return the claim that an acknowledgement has brought, or None if there is no usable one."""
        try:
            claims = await take.accept(response)
        except OstrakaError:  # The previous job has been acknowledged all the same.
            return None
        if not claims:
            return None

        is_kept = self._keep_or_release(claims[0])
        return claims[0] if is_kept else None

    async def _ack_through_service(self, claim: Claim, take: RemoteTake) -> AcknowledgeJobResponse:
        """Acknowledge a job. If the service fails, use a transaction, which detects an earlier success.

        Unlike the service's RPC, a transaction has a session, so its `JobLost` is reliable.
        """
        response = AcknowledgeJobResponse()
        deadline = self._leasing.clock.now() + self._leasing.timeout

        async def send() -> TxnResult:
            nonlocal response
            response = await take.send_after_ack(claim)
            return TxnResult(response.header.revision, response.acknowledged, (), ())

        try:
            await claim.ack(operations=(), timeout=None, send=send)
        except (Retryable, OutcomeUnknown, Unsupported, NotUpgraded):
            seconds = deadline - self._leasing.clock.now()
            if seconds <= 0:
                raise
            await claim.ack(operations=(), timeout=seconds)
        return response

    def _keep_or_release(self, claim: Claim) -> bool:
        """Start to renew a claim, or release its job. Return whether the claim was kept.

        A queue object runs only one suspect (`Policy.is_suspect`) at a time, so a second one is released.
        """
        if claim.is_suspect:
            if self._suspect.is_running():
                claim.release(UNUSED)
                return False
            self._suspect.claim = weakref.ref(claim)
        claim.keep()
        return True


class _Service:
    """Whether a queue object can get its jobs from a node."""

    def __init__(self, leasing: Leasing) -> None:
        self._leasing = leasing
        self.avoided_until = -math.inf
        """The time before which the service is not tried again, because it has rejected a take."""

    def is_offered(self) -> bool:
        has_level = self._leasing.caller.router.feature_level >= SERVICE_LEVEL
        return has_level and self._leasing.clock.now() >= self.avoided_until


class _ServiceIsOffered(Exception):
    """Ends the waits in `_OwnLine`, so that `Dispatcher.take` repeats them through the Queue service."""


class _OwnLine(Matcher):
    """The line of a client that claims its own jobs, until the cluster is upgraded or its level becomes known."""

    def __init__(self, mover: Mover, is_service_offered: Callable[[], bool]) -> None:
        super().__init__(mover, FloorHead(mover.client, mover.keys))
        self._is_service_offered = is_service_offered

    async def _round(self) -> None:
        if self._is_service_offered():
            raise _ServiceIsOffered
        await super()._round()


class _Suspect:
    """The latest suspect (`Policy.is_suspect`) that a queue object has taken."""

    def __init__(self) -> None:
        self.claim: Callable[[], Claim | None] = lambda: None
        """A weak reference to the claim."""

    def is_running(self) -> bool:
        claim = self.claim()
        return claim is not None and not (claim.is_finished or claim.is_lost)
