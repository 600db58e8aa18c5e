"""Counts the connections and the long RPCs of clients against their limits. DESIGN.md describes the rules."""

from collections import Counter
from typing import Final, NamedTuple

from ostraka_server.api.admin.methods import METHODS
from ostraka_server.base.config import Limits

SPARE_CONNECTIONS: Final = 64
"""The number of connections beyond its limit that the client port accepts for `OPERATOR_METHODS`."""

OPERATOR_METHODS: Final = frozenset(METHODS)
"""The paths of the administrative RPCs."""

WAITING_METHODS: Final = frozenset(
    (
        "/ostraka.v1.Lock/Acquire",
        "/ostraka.v1.Lock/Describe",
        "/ostraka.v1.Lock/List",
        "/ostraka.v1.Queue/Take",
        "/v3electionpb.Election/Campaign",
        "/v3lockpb.Lock/Lock",
    )
)
"""The unary methods that can wait for an event, as a stream does."""

_REQUEST_STREAMS: Final = frozenset(
    ("/ostraka.v1.Exchange/Exchange", "/ostraka.v1.Lease/KeepAlive", "/etcdserverpb.Lease/LeaseKeepAlive")
)
"""The streams that carry requests."""

_RESERVED_SHARE: Final = 16
"""One in this many connections, or RPCs on a connection, is kept for requests."""


def is_request(method: str, *, is_stream: bool) -> bool:
    """Return whether an RPC is an ordinary request. Those share one limit. The others are long RPCs (`LongRpcs`)."""
    return not (is_stream or method in WAITING_METHODS or method in OPERATOR_METHODS)


def only_waits(method: str) -> bool:
    """Return whether a long RPC only waits for events, so that it may be rejected to leave capacity for requests."""
    return method not in _REQUEST_STREAMS and method not in OPERATOR_METHODS


def reserved_for_requests(limit: int) -> int:
    """Return how many of `limit` connections, or RPCs on one connection, are not available to RPCs that only wait."""
    return min(max(1, limit // _RESERVED_SHARE), limit - 1)


class ConnectionQuota:
    """The connections of one port. They also count toward `shared`, the quota that all ports have together."""

    def __init__(self, limit: int, shared: ConnectionQuota | None = None) -> None:
        self.limit = limit
        self.rejected = 0
        """How often this limit, and not the shared one, has caused a rejection."""
        self._open = 0
        self._shared = shared

    def take(self) -> bool:
        """Count a new connection and return True, or return False if there is no capacity for it."""
        if self._open >= self.limit:
            self.rejected += 1
            return False
        if self._shared is not None and not self._shared.take():
            return False
        self._open += 1
        return True

    def release(self) -> None:
        """Count the end of a connection that `take` has admitted."""
        self._open -= 1
        if self._shared is not None:
            self._shared.release()

    def allows_waiting(self) -> bool:
        """Return whether enough connections remain for requests if an open one is used by an RPC that only waits.

        If not, the quota that is exceeded counts a rejection in `rejected`.
        """
        if self._open > self.limit - reserved_for_requests(self.limit):
            self.rejected += 1
            return False
        return self._shared is None or self._shared.allows_waiting()


class ReachedLimit(NamedTuple):
    """The setting that rejects an RPC, and its value."""

    setting: str
    value: int


class LongRpcs:
    """The RPCs of one port for which `is_request` is false. Each method has a limit of its own."""

    def __init__(self, limits: Limits) -> None:
        self._method_limit = limits.long_rpcs_allowed
        self._by_method = Counter[str]()
        self._connection_limit = limits.streams_per_connection_max
        self._by_connection = Counter[str]()
        """The RPCs that only wait. They are counted only if the limit of a connection is configured."""

    def enter(self, method: str, connection: str) -> ReachedLimit | None:
        """Count an RPC until `leave`, or return the limit that rejects it."""
        if self._by_method[method] >= self._method_limit:
            return ReachedLimit("rpcs_max", self._method_limit)
        limit = self._connection_limit
        if limit and only_waits(method):
            if self._by_connection[connection] >= limit - reserved_for_requests(limit):
                return ReachedLimit("streams_per_connection_max", limit)
            self._by_connection[connection] += 1
        self._by_method[method] += 1
        return None

    def leave(self, method: str, connection: str) -> None:
        """Count the end of an RPC that `enter` has admitted."""
        self._by_method[method] -= 1
        if self._connection_limit and only_waits(method):
            self._by_connection[connection] -= 1
            if not self._by_connection[connection]:
                del self._by_connection[connection]
