"""Bounds the memory of all reservations on a node, and each client's share of it."""

from collections import Counter
from collections.abc import Iterable

from ostraka.v1.reservation_pb2 import ReservedKey

RESERVED_BYTES_MAX = 64 << 20
"""The estimated memory of the reservations on one node. That is about 100,000 short keys."""

CLIENT_RESERVED_BYTES_MAX = 8 << 20
"""The part of it that one client may use."""

_KEY_OVERHEAD_BYTES = 600


class ReservedMemory:
    """Counts the memory of the reservations in all shards that a node leads."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._by_client = Counter[int]()

    def take(self, client: int, keys: Iterable[ReservedKey]) -> int:
        """Count keys for a client, and return their size. Return 0, and count nothing, if they exceed a limit."""
        size = sum([_KEY_OVERHEAD_BYTES + 2 * len(reserved.key) + len(reserved.range_end) for reserved in keys])
        if self.size_bytes + size > RESERVED_BYTES_MAX or self._by_client[client] + size > CLIENT_RESERVED_BYTES_MAX:
            return 0
        self.size_bytes += size
        self._by_client[client] += size
        return size

    def give_back(self, client: int, size: int) -> None:
        """Stop counting memory that `take` has returned."""
        self.size_bytes -= size
        self._by_client[client] -= size
        if not self._by_client[client]:
            del self._by_client[client]
