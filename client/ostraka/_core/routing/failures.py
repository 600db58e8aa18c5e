"""Chooses the exception for a call that has run out of time. This module does no I/O.

The last attempt often says little: it had almost no time, or it went to a node that is down while another one is up.
From the most to the least informative, the evidence is:

1. The rejection by a running node, such as "no leader". It no longer counts once that node has become unreachable.
2. A timeout at a node that was not found unreachable.
3. The failure to connect.

If a better cause replaces a failure to connect, the exception is also a `ConnectionLost`, so programs can catch either.
Only reads, and writes that were definitely not applied, get this far.
"""

from typing import Final

from ostraka import errors
from ostraka._transport import TransportError
from ostraka._transport.statuses import original_status
from ostraka.errors import (
    DENIALS,
    ConnectionLost,
    DeadlineExceeded,
    NodeNotReady,
    NoLeader,
    OstrakaError,
    Overloaded,
    from_wire,
)
from ostraka.v1.common_pb2 import DEADLINE, NO_LEADER, REASON_UNSPECIFIED
from ostraka.v1.exchange_pb2 import Error

_ALSO_CONNECTION_LOST: Final[dict[type[OstrakaError], type[OstrakaError]]] = {
    NoLeader: errors._NoLeaderAndConnectionLost,
    NodeNotReady: errors._NodeNotReadyAndConnectionLost,
    Overloaded: errors._OverloadedAndConnectionLost,
    DeadlineExceeded: errors._DeadlineAndConnectionLost,
}
"""For each exception that may replace a `ConnectionLost`, the private subclass that is both."""


class TimeoutWithoutLeader(TransportError):
    """A request timed out at a node that had reported no leader for the shard while the request waited."""


class Failures:
    """Collects the failed attempts of one call, in order to raise the most informative error if the call times out.

    Attributes:
        count: The number of attempts.
        address, error: The node and the error of the latest attempt. The first call of `add` sets them.
    """

    address: str
    error: Error

    def __init__(self) -> None:
        self.count = 0
        self._causes: dict[str, Error] = {}
        """The latest error of each node, except timeouts and redirects. The most recent one comes last."""
        self._is_connection_lost = False
        """Whether the latest failure other than a timeout was a `ConnectionLost`."""

    def lacks_leader(self, address: str) -> bool:
        """Return whether this node's latest known failure is that it knew no leader for the call's shard."""
        return self._causes.get(address, Error()).detail.reason == NO_LEADER

    def add(self, address: str, failed: TransportError) -> None:
        """Record a failed attempt of the call."""
        self.count += 1
        self.address = address
        self.error = failed.error

        if not _is_timeout(failed.error, address):
            self._is_connection_lost = isinstance(_as_exception(failed.error, address), ConnectionLost)
            self._replace_cause(address, failed.error)
            return

        # A timeout is a cause only if the node lacked a leader. If the node has said so, its message is more precise.
        was_leaderless = isinstance(failed, TimeoutWithoutLeader) and failed.error.detail.reason == DEADLINE
        if was_leaderless and not self.lacks_leader(address):
            self._replace_cause(address, _as_no_leader(failed.error))

    def _replace_cause(self, address: str, cause: Error) -> None:
        self._causes.pop(address, None)

        # A redirect shows that the node's earlier problem has ended, and is not a cause itself.
        if not _is_redirect(cause):
            self._causes[address] = cause

    @property
    def has_cause(self) -> bool:
        """Whether more is known than that the time ran out."""
        return bool(self._causes)

    def as_timeout(self, timeout: float, unreachable: dict[str, str]) -> OstrakaError:
        """Return the exception for a call that has timed out, chosen from the errors of its attempts.

        `unreachable` has each node's error if no node can be reached.
        """
        address, cause = self._best_cause(unreachable)
        error = Error()
        error.CopyFrom(cause)
        error.message = self._timeout_message(cause, timeout, unreachable)

        failure = _as_exception(error, address)
        if self._is_connection_lost and type(failure) in _ALSO_CONNECTION_LOST:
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

    def _timeout_message(self, cause: Error, timeout: float, unreachable: dict[str, str]) -> str:
        message = cause.message
        failed_to_connect = cause.detail.reason == REASON_UNSPECIFIED  # A node's rejection would have a reason.
        if failed_to_connect and len(unreachable) > 1:
            message = no_node(unreachable)
        elif cause.detail.reason == DEADLINE:
            reasons = {node: root_cause(earlier.message) for node, earlier in self._causes.items()}
            message += f"; could not reach {_listed(reasons)}"

        times = "once" if self.count == 1 else f"{self.count} times"
        return f"{message}; tried {times} in {timeout:.3g} s"

    def _best_cause(self, unreachable: dict[str, str]) -> tuple[str, Error]:
        """Return the address and the error of the most informative attempt."""
        # There is nothing to rank if the call was still following a redirect, or if no cause is known.
        if _is_redirect(self.error) or not self._causes:
            return self.address, self.error

        # A rejection by a node that is still running names the cluster's problem.
        newest_first = list(reversed(self._causes.items()))
        for address, error in newest_first:
            if self._is_usable_rejection(address, error) and address not in unreachable:
                return address, error

        # A timeout at a node that may be reachable says more than the failure to connect to another node.
        may_be_reachable = self.address not in self._causes and not unreachable
        if self.error.detail.reason == DEADLINE and may_be_reachable:
            return self.address, self.error

        # The newest remaining cause is normally a failure to connect.
        return newest_first[0]

    def _is_usable_rejection(self, address: str, error: Error) -> bool:
        """Return whether an error is a node's rejection that the call may raise."""
        exception_class = type(_as_exception(error, address))
        if exception_class is ConnectionLost:
            return False

        # After a lost connection, programs expect a `ConnectionLost`, and only some exceptions can also be one.
        if self._is_connection_lost:
            return exception_class in _ALSO_CONNECTION_LOST
        return True


def _as_exception(error: Error, address: str) -> OstrakaError:
    return from_wire(error, write=False, origin=address)


def _is_timeout(error: Error, address: str) -> bool:
    # The timeout of a unary call has no reason, and is recognized by its exception.
    return error.detail.reason == DEADLINE or isinstance(_as_exception(error, address), DeadlineExceeded)


def _is_redirect(error: Error) -> bool:
    return bool(error.detail.leader_address)


def _as_no_leader(timeout: Error) -> Error:
    """Return a copy of a timeout that names the missing leader as its reason."""
    error = Error(code=timeout.code, message="the node knows no leader for the shard", detail=timeout.detail)
    error.detail.reason = NO_LEADER
    return error


def no_node(reasons: dict[str, str]) -> str:
    """Describe a cluster none of whose nodes can be reached, given the reason for each address."""
    return f"no node can be reached: {_listed(reasons)}"


def root_cause(message: str) -> str:
    """Extract the end of a transport's message such as "failed to connect: Connection refused"."""
    return message.rpartition(": ")[2] or "no reason given"


def _listed(reasons: dict[str, str]) -> str:
    return ", ".join(f"{address} ({why})" for address, why in reasons.items())
