"""Tracks how much of its limits a user has used on this node."""

from math import ceil
from typing import Any

from ostraka._protocol.priorities import Priority, contains
from ostraka.v1.access_pb2 import UserLimits
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.replica.calls.mixed_batches import has_renewal
from ostraka_server.rules.commands.spec import CommandSpec
from ostraka_server.rules.commands.table import BATCH, RANGE, SNAPSHOT, TXN
from ostraka_server.services.access.permissions import position_read
from ostraka_server.services.access.text import show

BURST_S = 1.0
"""An idle user may use the allowance of this many seconds immediately."""

REFILL_S = 0.1
"""Once an allowance is used up, requests are rejected until the allowance of this many seconds has been refilled.

The requests of a user above its limit are thus admitted in a few large groups. In a steady trickle, each would need a
round of consensus of its own, which costs far more than the operation and delays the other users.
"""

POSITION_OPERATIONS = 20
"""The number of operations that a position read of a key range counts as, because it blocks writers.

Such a read returns only the current revisions, and no keys, values or counts (`position_read`).
"""

UPKEEP_OPERATIONS_MIN = 100
"""The operations per second that a user may spend on upkeep, however low its limit is."""

UPKEEP_BYTES_MIN = 64 << 10
"""The bytes per second that a user may spend on upkeep, however low its limit is."""

RETRY_MS_MIN = 10
RETRY_MS_MAX = 60_000
"""The bounds on the wait that an error recommends."""


class _Rate:
    """A token bucket that may go into debt.

    A request is admitted whenever the bucket is not empty, whatever its size, and is then charged in full. A request
    that is larger than the bucket is therefore admitted as readily as a small one, and the average rate still holds.
    """

    __slots__ = ("full_at", "per_s")

    def __init__(self) -> None:
        self.per_s = 0
        """The limit, or 0 for none."""
        self.full_at = 0.0
        """The time at which everything that was charged will have been refilled."""

    def set(self, per_s: int, now: float) -> None:
        """Change the limit. The amount that has not been refilled yet stays the same."""
        owed = max(0.0, self.full_at - now) * self.per_s
        self.per_s = per_s
        self.full_at = now + owed / per_s if per_s else now

    def charge(self, amount: int, now: float) -> None:
        if self.per_s:
            self.full_at = (self.full_at if self.full_at > now else now) + amount / self.per_s


class Allowance:
    """A limit on operations per second together with one on bytes per second."""

    __slots__ = ("_is_used_up", "_user", "bytes", "operations")

    def __init__(self, user: str) -> None:
        self._user = user
        self.operations = _Rate()
        self.bytes = _Rate()
        self._is_used_up = False

    def try_charge(self, operations: int, size_bytes: int, now: float) -> bool:
        """Charge a request and return True, or return False if the allowance is used up."""
        if self._check_used_up(now):
            return False
        self.operations.charge(operations, now)
        self.bytes.charge(size_bytes, now)
        return True

    def rejection(self, now: float) -> Reply | None:
        """Return the error for a request while the allowance is used up, or else None."""
        if not self._check_used_up(now):
            return None

        rate = max(self.operations, self.bytes, key=lambda rate: rate.full_at)
        admits_at = rate.full_at - BURST_S + REFILL_S
        wait_ms = min(max(ceil((admits_at - now) * 1000), RETRY_MS_MIN), RETRY_MS_MAX)
        unit = "operations" if rate is self.operations else "bytes"
        return _over_limit(self._user, f"{rate.per_s} {unit} per second", f"try again in {wait_ms} ms", wait_ms)

    def _check_used_up(self, now: float) -> bool:
        """Update and return `_is_used_up`. Once set, it stays set until `REFILL_S` of the allowance is available."""
        # A bucket holds the allowance of `BURST_S`, so it is empty if it needs that long to become full.
        latest_full_at = now + (BURST_S - REFILL_S if self._is_used_up else BURST_S)
        self._is_used_up = self.operations.full_at >= latest_full_at or self.bytes.full_at >= latest_full_at
        return self._is_used_up


class UserUsage:
    """The state of one user's limits on this node. Its size is constant, and it outlives changes of the policy."""

    def __init__(self, user: str) -> None:
        self._user = user
        self._limits = UserLimits()
        self.bulk = Allowance(user)
        self.upkeep = Allowance(user)
        """The allowance for commands that keep or end leases and locks. Most other commands are charged to `bulk`.

        It is separate, so that a user's other traffic cannot make its leases expire.
        """
        self._ordering = Allowance(user)
        """The allowance for the snapshots with which watches order their events. It has the limits of `upkeep`.

        These requests all go to one node, where they would otherwise use up a low limit for the user's own requests.
        """
        self.has_rates = False
        """Whether the user has a limit on operations or on bytes per second."""
        self.counts_bytes = False
        """Whether the user has a limit on bytes per second, so that responses must be measured too."""
        self.streams = 0
        self.watches = 0
        """The number of `changes` requests that have no reply yet."""

    def set_limits(self, limits: UserLimits, now: float) -> None:
        """Apply the user's current limits."""
        self._limits = limits
        operations_per_s = limits.operations_per_s
        bytes_per_s = limits.bytes_per_s
        self.has_rates = bool(operations_per_s or bytes_per_s)
        self.counts_bytes = bool(bytes_per_s)
        self.bulk.operations.set(operations_per_s, now)
        self.bulk.bytes.set(bytes_per_s, now)
        for allowance in (self.upkeep, self._ordering):
            allowance.operations.set(max(operations_per_s, UPKEEP_OPERATIONS_MIN) if operations_per_s else 0, now)
            allowance.bytes.set(max(bytes_per_s, UPKEEP_BYTES_MIN) if bytes_per_s else 0, now)

    def allowance_for(self, spec: CommandSpec[Any], request: Any) -> Allowance:
        """Return the allowance that a request is charged to."""
        if spec is SNAPSHOT and request.includes:
            return self._ordering
        return self.upkeep if Priority.UPKEEP in spec.priority(request) else self.bulk

    def admit(self, spec: CommandSpec[Any], request: Any, operations: int, size_bytes: int, now: float) -> Reply | None:
        """Charge a request, or return the error that rejects it."""
        if spec is RANGE or spec is TXN:
            read = position_read(request)
            if read is not None and read.range_end:
                operations = self._position_read_cost()

        allowance = self.allowance_for(spec, request)
        if allowance.try_charge(operations, size_bytes, now):
            return None
        if spec is BATCH and allowance is self.bulk and has_renewal(request):
            return Condition.BATCH_DENIED.reply(
                f"user {show(self._user)} exceeds its rate limit, which does not apply to the renewals in this batch: "
                "send each request separately"
            )
        return allowance.rejection(now)

    def stream_rejection(self) -> Reply | None:
        """Return the error for a further stream, or None if the user may open one."""
        limit = self._limits.streams
        if limit and self.streams >= limit:
            return _over_limit(self._user, f"{limit} open streams", "close unused clients and streams")
        return None

    def watch_rejection(self, *, is_continuing: bool) -> Reply | None:
        """Return the error for a further `changes` request, or None if the user may send one.

        A watch is not counted between two of its polls, so a new watch could take its place. A request that continues a
        watch therefore has twice the limit.
        """
        limit = self._limits.watches
        allowed = 2 * limit if is_continuing else limit
        if limit and self.watches >= allowed:
            return _over_limit(self._user, f"{limit} watches", "close unused watches")
        return None

    def _position_read_cost(self) -> int:
        """Return the number of operations that this user is charged for a position read.

        It is at most half of the limit per second, or the requests that follow it in the same call would time out.
        """
        return max(1, min(POSITION_OPERATIONS, self.bulk.operations.per_s // 2))


def may_be_upkeep(command: bytes) -> bool:
    """Return whether a serialized command, or a member of its batch, is charged to the allowance for upkeep."""
    return contains(command, Priority.UPKEEP)


def limit_in(rejection: Reply) -> str:
    """Return the limit that an error of this module names, such as "10 operations per second".

    The error is the message that the client receives, and the protocol has no field for the limit.
    """
    _, _, rest = rejection.error.message.rpartition("its limit of ")
    limit, _, _ = rest.partition(" on this node")
    return limit


def _over_limit(user: str, limit: str, remedy: str, wait_ms: int = Condition.RATE_LIMITED.retry_after_ms) -> Reply:
    """Build the error for an exceeded limit. `limit_in` depends on the words around `limit`."""
    reply = Condition.RATE_LIMITED.reply(
        f"user {show(user)} has reached its limit of {limit} on this node: {remedy}, or ask an admin to raise the limit"
    )
    reply.error.detail.retry_after_ms = wait_ms
    reply.error.detail.is_user_limit = True
    return reply
