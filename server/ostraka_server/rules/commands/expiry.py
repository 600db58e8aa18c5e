"""The valid times to live of leases and keys. They are part of the entry format."""

from ostraka.v1.kv_pb2 import UpdateRequest

TTL_MS_MIN = 100
TTL_MS_MAX = 366 * 24 * 3600 * 1000

EXPIRIES_WITH_TTL = frozenset((UpdateRequest.SET, UpdateRequest.SET_IF_NONE))
EXPIRIES_WITHOUT_TTL = frozenset((UpdateRequest.KEEP, UpdateRequest.REMOVE))


def has_valid_expiry(request: UpdateRequest) -> bool:
    """Return whether an update's `expiry` is a known value, and its `ttl_ms` and `lease` suit that value."""
    if request.lease:
        return request.expiry == UpdateRequest.ATTACH and not request.ttl_ms
    if ttl_ms := request.ttl_ms:
        return request.expiry in EXPIRIES_WITH_TTL and TTL_MS_MIN <= ttl_ms <= TTL_MS_MAX
    return request.expiry in EXPIRIES_WITHOUT_TTL
