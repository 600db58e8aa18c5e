"""Charges one RPC to the limits of its user. `rate_limits.py` has the state that a user's RPCs share."""

from typing import Final

from ostraka._util.clock import Clock
from ostraka.v1.access_pb2 import ACCESS_ON
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.services.access.audit import AuditLog
from ostraka_server.services.access.authentication import Identity
from ostraka_server.services.access.rate_limits import Allowance
from ostraka_server.services.access.source import PolicySource

PUSH_BACK_S: Final = 0.01
"""How long the node delays a client after a limit has rejected one of its requests."""


class Meter:
    """Counts the streams and watches that one RPC holds, and its rejections by its user's limits.

    An RPC gets its meter when it first needs one, which a unary RPC within its limits never does.
    """

    __slots__ = ("_audit", "_clock", "_must_push_back", "_source", "_watches", "identity", "is_stream", "was_limited")

    def __init__(self, identity: Identity | None, source: PolicySource, audit: AuditLog, clock: Clock) -> None:
        self._source = source
        self._audit = audit
        self._clock = clock
        self.identity = identity
        """The user who is charged, if any."""
        self.is_stream = False
        """Whether the RPC counts toward `UserUsage.streams`."""
        self._watches = 0
        """This RPC's share of `UserUsage.watches`."""
        self._must_push_back = False
        """Whether a limit has rejected a request since the last `push_back`."""
        self.was_limited = False
        """Whether a limit has rejected a request at any time during the RPC."""

    def move_to(self, identity: Identity | None) -> None:
        """Count the open stream and its watches toward the limits of a new identity."""
        self._add(-self.is_stream, -self._watches)
        self.identity = identity
        self._add(self.is_stream, self._watches)

    def count_stream(self, *, is_open: bool) -> None:
        """Begin or stop counting the RPC as an open stream."""
        self._add(is_open - self.is_stream, 0)
        self.is_stream = is_open

    def count_watches(self, change: int) -> None:
        """Add to the number of the RPC's pending `changes` requests."""
        self._watches += change
        if self.identity is not None:
            self.identity.usage.watches += change

    def _add(self, streams: int, watches: int) -> None:
        if self.identity is not None:
            self.identity.usage.streams += streams
            self.identity.usage.watches += watches

    def charge(self, allowance: Allowance, size_bytes: int) -> Reply | None:
        """Charge one operation. Return the error if the allowance is used up and limits are enforced."""
        now = self._clock.now()
        if allowance.try_charge(1, size_bytes, now):
            return None
        return self.enforce(allowance.rejection(now))

    def enforce(self, rejection: Reply | None) -> Reply | None:
        """Count the rejection of a limit, and make the next `push_back` wait. Limits apply only in mode `on`."""
        if rejection is None or self._source.policy.mode != ACCESS_ON:
            return None
        self._audit.rate_limited += 1
        self._must_push_back = True
        self.was_limited = True
        return rejection

    async def push_back(self) -> None:
        """Wait briefly if a limit has just rejected a request."""
        if self._must_push_back:
            self._must_push_back = False
            await self._clock.sleep(PUSH_BACK_S)
