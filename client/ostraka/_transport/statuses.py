"""Distinguishes the statuses with which a node ends a call from those of a proxy. This module does no I/O.

A node attaches an `ErrorDetail` to each of its errors, and so does this package. A status without one comes from a
proxy, apart from a few that the node's gRPC library produces. A proxy's status says nothing about the request: another
address may serve it, and the node may have applied it. It therefore becomes UNAVAILABLE, like a broken connection.
The detail keeps what the proxy sent, so no decision depends on the wording of this module's messages.
"""

import re
from typing import Final

from ostraka._transport import TransportError
from ostraka.errors import Status, to_wire
from ostraka.v1.common_pb2 import REASON_UNSPECIFIED
from ostraka.v1.exchange_pb2 import Error

_BREAKS: Final = frozenset((Status.CANCELLED, Status.UNKNOWN, Status.INTERNAL, Status.UNAVAILABLE))
"""The statuses that mean only that a call has ended, unless they have a reason."""
_FROM_GRPCIO: Final[dict[int, re.Pattern[str]]] = {
    Status.RESOURCE_EXHAUSTED: re.compile("message larger than max|metadata size exceeds"),
    Status.UNIMPLEMENTED: re.compile("^Method not found"),
    Status.UNKNOWN: re.compile("^Unexpected "),
}
"""The messages of a node's gRPC library for a request that is too large, an RPC of a later release, and a bug."""
_OF_HTTP: Final = {"401": Status.UNAUTHENTICATED, "403": Status.PERMISSION_DENIED, "404": Status.UNIMPLEMENTED}


def of_http(status: str) -> Error:
    """Return the error for a response with an HTTP status other than 200."""
    message = f"the server responded with HTTP status {status:.10} instead of a gRPC response"
    error = to_wire(Status.UNAVAILABLE, message)
    error.detail.original_status = _OF_HTTP.get(status, 0)
    return error


def of_unary(status: Error) -> TransportError:
    """Return the exception for a unary call that has failed with `status`."""
    is_from_node = status.HasField("detail") or _is_from_grpcio(status)
    return TransportError(status if is_from_node else _of_proxy(status))


def of_stream(status: Error) -> TransportError:
    """Return the exception for an Exchange stream that has ended with `status`.

    Every release implements that RPC, so here, unlike in `of_unary`, "Method not found" cannot come from a node.
    """
    if not status.code:
        return TransportError(to_wire(Status.UNAVAILABLE, "the node ended the stream"))
    is_break = status.code in _BREAKS and status.detail.reason == REASON_UNSPECIFIED
    is_too_large = status.code == Status.RESOURCE_EXHAUSTED and _is_from_grpcio(status)
    is_from_node = status.HasField("detail") or is_too_large
    if is_break or not is_from_node:
        return TransportError(_of_proxy(status))
    return TransportError(Error(code=status.code, message=status.message, detail=status.detail))


def original_status(error: Error) -> int:
    """Return the gRPC status that a proxy meant before its response became UNAVAILABLE, or else the error's own."""
    return error.detail.original_status or error.code


def _is_from_grpcio(status: Error) -> bool:
    return status.code in _FROM_GRPCIO and _FROM_GRPCIO[status.code].search(status.message) is not None


def _of_proxy(status: Error) -> Error:
    if status.code in _BREAKS:
        error = to_wire(Status.UNAVAILABLE, status.message)
        error.detail.original_status = status.detail.original_status  # The status may be a result of `of_http`.
        return error

    error = to_wire(Status.UNAVAILABLE, f"a proxy responded with gRPC status {status.code}: {status.message}")
    error.detail.original_status = status.code
    error.detail.original_message = status.message
    return error
