"""Chooses the exception for a call that has run out of time. This module does no I/O.

The last attempt often says little: it had almost no time, or it went to a node that is down while another one is up.
From the most to the least informative, the evidence is:

1. The rejection by a running node, such as "no leader". It no longer counts once that node has become unreachable.
2. A timeout at a node that was not found unreachable.
3. The failure to connect.

If a better cause replaces a failure to connect, the exception is also a `ConnectionLost`, so programs can catch either.
Only reads, and writes that were definitely not applied, get this far.
"""

from __future__ import annotations

from typing import Final

from ostraka import errors
from ostraka.errors import DENIALS, ConnectionLost, DeadlineExceeded, NoLeader, OstrakaError, from_wire
from ostraka.transport import TransportError
from ostraka.transport.statuses import original_status
from ostraka.v1.common_pb2 import DEADLINE, NO_LEADER, REASON_UNSPECIFIED
from ostraka.v1.exchange_pb2 import Error

_ALSO_CONNECTION_LOST: Final[dict[type[OstrakaError], type[OstrakaError]]] = {
    NoLeader: errors._NoLeaderAndConnectionLost,
    errors.NodeNotReady: errors._NodeNotReadyAndConnectionLost,
    errors.Overloaded: errors._OverloadedAndConnectionLost,
    DeadlineExceeded: errors._DeadlineAndConnectionLost,
}


class TimeoutWithoutLeader(TransportError):
    """A request timed out at a node that had reported no leader for the shard while the request waited."""


class Failures:
    """Collects the failed attempts of one call, in order to raise the most informative error if the call times out.

    Attributes:
        count: The number of attempts.
        address, error: The node and the error of the latest attempt.
        has_cause: Whether more is known than that the time ran out.
    """

    def __init__(self) -> None:
        self.count = 0
        self._causes: dict[str, Error] = {}
        """The latest error of each node, except timeouts and redirects. The most recent one comes last."""
        self._last_was_connection_lost = False

    def lacks_leader(self, address: str) -> bool:
        """Return whether this node's latest known failure is that it knew no leader for the call's shard."""
        return self._causes.get(address, Error()).detail.reason == NO_LEADER

    def add(self, address: str, failed: TransportError) -> None:
        """Record a failed attempt of the call."""
        self.count += 1
        self.address = address
        self.error = failed.error

        # A timeout is not recorded as a cause, unless the node is known to have lacked a leader.
        cause = failed.error
        if cause.detail.reason != DEADLINE:
            kind = from_wire(cause, write=False, origin=address)
            if isinstance(kind, DeadlineExceeded):  # A unary call has timed out.
                return
            self._last_was_connection_lost = isinstance(kind, ConnectionLost)
        elif isinstance(failed, TimeoutWithoutLeader):
            cause = Error(code=cause.code, message="the node knows no leader for the shard", detail=cause.detail)
            cause.detail.reason = NO_LEADER
            if self.lacks_leader(address):
                return  # The node's own message is more precise.
        else:
            return

        # A redirect shows that the node's earlier problem has ended, and is not a cause itself.
        self._causes.pop(address, None)
        if not cause.detail.leader_address:
            self._causes[address] = cause

    @property
    def has_cause(self) -> bool:
        return bool(self._causes)

    def as_timeout(self, timeout: float, unreachable: dict[str, str]) -> OstrakaError:
        """Return the exception for a call that has timed out, chosen from the errors of its attempts.

        `unreachable` has each node's error if no node can be reached.
        """
        address, cause = self._best_cause(unreachable)
        error = Error()
        error.CopyFrom(cause)
        if len(unreachable) > 1 and error.detail.reason == REASON_UNSPECIFIED:
            error.message = no_node(unreachable)
        elif error.detail.reason == DEADLINE:
            reasons = {node: root_cause(earlier.message) for node, earlier in self._causes.items()}
            error.message += f"; could not reach {_listed(reasons)}"

        times = "once" if self.count == 1 else f"{self.count} times"
        error.message += f"; tried {times} in {timeout:.3g} s"
        failure = from_wire(error, write=False, origin=address)
        if self._last_was_connection_lost and type(failure) in _ALSO_CONNECTION_LOST:
            return _ALSO_CONNECTION_LOST[type(failure)](failure.why, detail=failure.detail)
        if isinstance(failure, NoLeader):
            return errors._NoLeaderTimeout(failure.why, detail=failure.detail)
        return failure

    def as_denial(self) -> OstrakaError | None:
        """Return Unauthenticated or PermissionDenied if a proxy's denial was the latest error at any address."""
        for address, error in self._causes.items():
            status = original_status(error)
            if status in DENIALS:
                return from_wire(Error(code=status, message=error.message), write=False, origin=address)
        return None

    def _best_cause(self, unreachable: dict[str, str]) -> tuple[str, Error]:
        latest = self.address, self.error
        if self.error.detail.leader_address or not self._causes:
            return latest

        # The rejection by a running node explains more than a node that is down.
        newest_first = list(reversed(self._causes.items()))
        for address, error in newest_first:
            kind = type(from_wire(error, write=False, origin=address))
            can_replace = kind in _ALSO_CONNECTION_LOST or not self._last_was_connection_lost
            if kind is not ConnectionLost and can_replace and address not in unreachable:
                return address, error

        # A timeout at a node that may be reachable explains more than a failure to connect.
        is_timeout = self.error.detail.reason == DEADLINE and self.address not in self._causes
        return latest if is_timeout and not unreachable else newest_first[0]


def no_node(reasons: dict[str, str]) -> str:
    """Describe a cluster none of whose nodes can be reached, given the reason for each address."""
    return f"no node can be reached: {_listed(reasons)}"


def root_cause(message: str) -> str:
    """Extract the end of a transport's message such as "failed to connect: Connection refused"."""
    return message.rpartition(": ")[2] or "no reason given"


def _listed(reasons: dict[str, str]) -> str:
    return ", ".join(f"{address} ({why})" for address, why in reasons.items())
