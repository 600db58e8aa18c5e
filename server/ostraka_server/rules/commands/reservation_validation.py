"""Validates the requests that reserve keys, and that renew or release a reservation."""

from ostraka.v1.reservation_pb2 import ReservationRequest, ReservedKey, ReserveRequest
from ostraka_server.rules.commands.bounds import FROM_KEY_ON
from ostraka_server.rules.commands.results import Rejected
from ostraka_server.rules.commands.validation import Limits, check_bounds, invalid, limit_range

RESERVED_KEYS_MAX = 512
"""The maximum number of keys and ranges in one request. It exceeds what a transaction can read and write."""


def check(request: ReserveRequest | ReservationRequest) -> Rejected | None:
    """Check that a request is well-formed."""
    if not request.reservation:
        return invalid("reservation is 0: set it to the random id of the reservation")
    if not 0 < len(request.keys) <= RESERVED_KEYS_MAX:
        return invalid(f"a reservation must have 1 to {RESERVED_KEYS_MAX} keys or ranges; got {len(request.keys)}")
    return next(filter(None, map(_check_key, request.keys)), None)


def limit(request: ReserveRequest | ReservationRequest, limits: Limits) -> Rejected | None:
    """Check the sizes of a request's keys."""
    return next(filter(None, (limit_range(reserved, limits) for reserved in request.keys)), None)


def _check_key(reserved: ReservedKey) -> Rejected | None:
    if reserved.use not in ReservedKey.Use.values():
        return invalid(f"use must be UPDATE, READ, WRITE or UNRESERVED; got {reserved.use}")
    # `FROM_KEY_ON` is also the lowest key, and the range that has it as both bounds has all keys.
    if reserved.range_end == reserved.key and reserved.range_end != FROM_KEY_ON:
        return invalid("a reserved range is empty: range_end must sort after key")
    return check_bounds(reserved)
