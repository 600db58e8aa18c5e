"""Decides whether and when a failed call is retried.

The router classifies each error, and proposes a pause or an exception. This module adds what depends on the call as a
whole: its deadline and its earlier failures. It also starts the health checks that a failure calls for.
"""

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from ostraka._core.calls.discovery import Discovery
from ostraka._core.calls.reconnection import Reconnection
from ostraka._core.routing.failures import Failures, no_node
from ostraka._core.routing.retries import BACKOFF_MAX_S
from ostraka._core.routing.router import Router
from ostraka._transport.connection import ConnectionPool
from ostraka.errors import ClientClosed, DeadlineExceeded, OstrakaError, OutcomeUnknown, Retryable
from ostraka.v1.common_pb2 import DEADLINE, NO_LEADER, OVERLOADED, ErrorDetail
from ostraka.v1.exchange_pb2 import Error

UNREACHABLE_WARNING_S: Final = 1.0
"""A call that has reached no node for this time logs a warning, and keeps trying."""
REPLY_MARGIN_MAX_S: Final = 0.25
"""The longest time before its deadline in which a call is not retried, because the outcome could become unknown."""

type Decision = float | OstrakaError
"""The router's reaction to a failure: the seconds to wait before a retry, or the exception that ends the call."""

_logger: Final = logging.getLogger("ostraka")


@dataclass(slots=True)
class FailingCall:
    """The state of a call from its first failed attempt onwards."""

    leader_key: bytes | None
    """A key of the shard whose leader the call needs, or None if it needs no leader."""
    is_write: bool
    timeout: float
    deadline: float
    failures: Failures = field(default_factory=Failures)
    retried_at: float | None = None
    """The time at which the latest retry began, or None before the first retry."""

    @property
    def began(self) -> float:
        """The time at which the first attempt began."""
        return self.deadline - self.timeout


class RetryPolicy:
    """Reacts to the outcomes of one client's attempts. It never waits, and leaves the retries to `ClusterCaller`."""

    def __init__(
        self,
        router: Router,
        connections: ConnectionPool,
        discovery: Discovery,
        reconnection: Reconnection,
        *,
        is_closed: Callable[[], bool],
        is_limited: Callable[[], bool],
        timed_out: Callable[[str, ErrorDetail], DeadlineExceeded],
    ) -> None:
        """Create the policy. The keyword arguments stand for the members of `ClusterCaller` with the same names."""
        self._router = router
        self._nodes = router.nodes
        self._connections = connections
        self._discovery = discovery
        self._reconnection = reconnection
        self._is_closed = is_closed
        self._is_limited = is_limited
        self._timed_out = timed_out
        self._has_warned = False  # The warning is not repeated until a node has been reached.

    def record_success(self, address: str) -> None:
        """Record that an attempt at `address` has succeeded."""
        self._router.budget.earn()

        # If the router is up to date, no node is ejected and no refresh is due, so there is nothing else to record.
        if not self._router.is_up_to_date:
            self._nodes.reached(address)
            self._discovery.poll()
            self._has_warned = False

    def plan_retry(self, call: FailingCall, now: float) -> float:
        """React to a call's latest failure, and return the seconds to wait before its retry.

        Raises OstrakaError if the call must not be retried.
        """
        decision = self._react_to_failure(call, now)
        if self._is_closed() and isinstance(decision, float | Retryable):
            raise ClientClosed("close() was called during the call")
        if isinstance(decision, OstrakaError):
            try:
                raise self._final_error(call, decision)
            finally:
                del decision  # The exception would otherwise form a reference cycle with this frame.

        pause_s = self._fit_to_deadline(call, decision, now)
        if now - call.began >= UNREACHABLE_WARNING_S and not self._has_warned:
            self._warn_if_unreachable(call.deadline - now)
        return pause_s

    def check_stream(self, address: str, error: Error, decision: Decision, *, failures: int, began: float) -> None:
        """Start a check of the stream at which an attempt has failed, if a new stream could do better.

        `failures` is the number of the call's failed attempts, and `began` is the time of its first attempt.
        """
        # A new stream does not help with an overloaded node, unless that node has rejected the stream itself.
        connection = self._connections.existing(address)
        if error.detail.reason == OVERLOADED and not (connection and connection.was_rejected):
            return

        # If nothing has arrived during the whole call, a proxy may have lost its connection to the node.
        is_timeout = error.detail.reason == DEADLINE
        is_silent = is_timeout and self._connections.heard_at(address) < began

        # A new stream to a load balancer may reach another node. One transient failure is not yet a reason for that.
        is_transient = isinstance(decision, float | Retryable | OutcomeUnknown)
        is_persistent = is_timeout or (failures > 1 and is_transient)
        if is_silent or (is_persistent and self._nodes.is_shared(address)):
            self._reconnection.check(address)

    def _react_to_failure(self, call: FailingCall, now: float) -> Decision:
        """Report the latest failure to the router, start the health checks that are due, and return its decision."""
        failures = call.failures
        error = failures.error
        address = failures.address

        # The router keeps using a slow leader that responds. A node that knows no leader must not pass for one.
        heard_at = -math.inf if failures.lacks_leader(address) else self._connections.heard_at(address)
        decision = self._router.after_failure(
            error, address, call.leader_key, write=call.is_write, attempt=failures.count, now=now, heard_at=heard_at
        )

        # The node may lack the leader of only one shard. A probe finds out whether it can serve the others.
        if call.leader_key is None and error.detail.reason == NO_LEADER and not self._nodes.is_ejected(address):
            self._discovery.probe(address)
        self.check_stream(address, error, decision, failures=failures.count, began=call.began)
        self._discovery.poll()
        return decision

    def _final_error(self, call: FailingCall, error: OstrakaError) -> OstrakaError:
        """Return the most informative exception for a call that the router has ended with `error`."""
        # The causes of earlier failures explain more than the last attempt's timeout.
        if isinstance(error, DeadlineExceeded) and call.failures.has_cause:
            return self._out_of_time(call)

        # A plain timeout may be due to the user's limit. A subclass already names its cause.
        if type(error) is DeadlineExceeded:
            return self._timed_out(error.why, error.detail)
        return error

    def _fit_to_deadline(self, call: FailingCall, pause_s: float, now: float) -> float:
        """Adjust the router's pause so that the retry has time for its response. Raises OstrakaError if it has not."""
        # A write that is too late for its response would turn a definite rejection into an unknown outcome. Only a
        # retry shows how long a response takes, because the first attempt may include connecting.
        margin_s = 0.0
        if call.is_write and call.retried_at is not None:
            margin_s = 2 * (now - call.retried_at)

        if call.failures.error.detail.retry_after_ms and self._is_limited():
            # Without a backoff, all waiting calls would compete for each free slot.
            pause_s += self._router.backoff(call.failures.count)
            margin_s = REPLY_MARGIN_MAX_S  # A node delays its replies to a user over a limit.

        latest_retry_at = call.deadline - min(margin_s, REPLY_MARGIN_MAX_S, call.timeout / 2)
        if now + pause_s >= latest_retry_at and latest_retry_at - now > BACKOFF_MAX_S:
            pause_s = (latest_retry_at - now) / 2  # Leave time for one more attempt.
        if now + pause_s >= latest_retry_at:
            raise self._out_of_time(call)
        return pause_s

    def _out_of_time(self, call: FailingCall) -> OstrakaError:
        """Return the exception for a call that has no time for another attempt.

        A denial by a proxy normally counts as transient. If no node has ever responded, however, the client's
        credentials are the likely cause, so the denial is reported.
        """
        denial = None if self._connections.has_heard else call.failures.as_denial()
        return denial or call.failures.as_timeout(call.timeout, self._nodes.unreachable)

    def _warn_if_unreachable(self, remaining_s: float) -> None:
        reasons = self._nodes.unreachable
        if reasons:
            self._has_warned = True
            hint = "" if self._connections.has_heard else ". `ostraka dev` starts a cluster on this machine"
            _logger.warning("%s; trying for %.3g s more%s", no_node(reasons), remaining_s, hint)
