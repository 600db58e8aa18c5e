"""The round trips that each node publishes in its notices, and the time that a voter needs to reach a quorum."""

from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from ostraka_server.rules.membership.directory import NodeId, NodeRecord
from ostraka_server.wire.membership_pb2 import Notices

MEMORY_MINUTES = 10
"""How long the shortest round trip counts. Load lengthens a leader's round trips, but must not make it look distant."""


class Threshold(NamedTuple):
    """How much longer than the nearest voter another one may need to reach a quorum."""

    ratio: float
    margin_s: float

    def is_exceeded(self, seconds: float, nearest_s: float) -> bool:
        """Return whether `seconds` exceeds both the ratio and the margin."""
        return seconds > max(self.ratio * nearest_s, nearest_s + self.margin_s)


TO_RECEIVE = Threshold(ratio=1.5, margin_s=0.01)
TO_KEEP = Threshold(ratio=2.0, margin_s=0.02)
"""A voter between the two thresholds keeps its leaderships and receives none, so jitter moves no leader."""


class ShortestRoundTrips:
    """Remembers the shortest recent round trip from this node to each other one."""

    def __init__(self, round_trip_to: Callable[[str], float | None]) -> None:
        self._round_trip_to = round_trip_to
        self._by_minute: dict[int, dict[NodeId, float]] = {}

    def measure(self, nodes: Iterable[NodeRecord], now: float) -> dict[NodeId, int]:
        """Sample the round trips, and return the shortest recent one to each node, in microseconds.

        A node whose round trip is currently unknown is omitted.
        """
        minute = int(now // 60)
        self._by_minute = {at: shortest for at, shortest in self._by_minute.items() if at > minute - MEMORY_MINUTES}
        current = self._by_minute.setdefault(minute, {})

        shortest_us = {}
        for node in nodes:
            seconds = self._round_trip_to(node.name)
            if seconds is not None:
                current[node.id] = min(seconds, current.get(node.id, seconds))
                shortest_s = min(shortest.get(node.id, seconds) for shortest in self._by_minute.values())
                shortest_us[node.id] = round(1e6 * shortest_s)
        return shortest_us


def quorum_seconds(notices: Notices | None, others: Collection[NodeId]) -> float | None:
    """Return the round trip from a voter to its nearest quorum, or None if it has not published enough round trips.

    `others` are the other voters of the group.
    """
    if notices is None or not others:
        return None
    needed = (len(others) + 1) // 2  # Together with the voter itself, these are a majority.
    known_us = sorted(notices.round_trip_us[node] for node in others if node in notices.round_trip_us)
    return known_us[needed - 1] / 1e6 if len(known_us) >= needed else None
