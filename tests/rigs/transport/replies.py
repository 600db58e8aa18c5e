"""Behaviours and errors with which a test scripts a fake node."""

from collections.abc import Callable

from ostraka._transport import TransportError
from ostraka.errors import Status, to_wire
from ostraka.v1 import common_pb2
from ostraka.v1.exchange_pb2 import Call, Reply

type Behaviour = Callable[[Call], Reply | None]
"""Returns a node's reply to a call, or None if the node does not respond."""


def refused(message: str = "connection refused") -> TransportError:
    return TransportError(to_wire(Status.UNAVAILABLE, message))


def failing(
    status: Status, reason: common_pb2.Reason.ValueType, *, surely_not_done: bool = True, retry_after_ms: int = 0
) -> Callable[[Call], Reply]:
    """Return a behaviour that fails every call with this error."""
    error = to_wire(
        status, "as scripted", reason=reason, surely_not_done=surely_not_done, retry_after_ms=retry_after_ms
    )
    return lambda call: Reply(error=error)


def silent(call: Call) -> None:
    """Accept a call and never respond."""
