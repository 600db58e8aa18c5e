"""The shape of an `IncrementRequest`, and the update that executes it."""

from ostraka.v1.kv_pb2 import IncrementRequest, UpdateRequest
from ostraka_server.rules.commands.expiry import has_valid_expiry


def as_update(request: IncrementRequest) -> UpdateRequest:
    """Return the same increment without its bounds."""
    expiry = UpdateRequest.SET_IF_NONE if request.ttl_ms else UpdateRequest.KEEP
    return UpdateRequest(key=request.key, increment=request.by, expiry=expiry, ttl_ms=request.ttl_ms)


def has_reversed_bounds(request: IncrementRequest) -> bool:
    """Return whether the increment's `min` is above its `max`."""
    return request.HasField("min") and request.HasField("max") and request.min > request.max


def has_valid_options(request: IncrementRequest) -> bool:
    """Return whether the increment's bounds and time to live are well-formed."""
    return not has_reversed_bounds(request) and (not request.ttl_ms or has_valid_expiry(as_update(request)))
