"""Decides, without I/O, which history a node that is low on disk space discards. DESIGN.md has the rules (H1 to H7)."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from heapq import heapify, heappop, heappush
from typing import NamedTuple

from ostraka_server.disk.store import HistoryPart
from ostraka_server.wire.membership_pb2 import Discard

KEPT_BYTES, KEPT_BYTES_OF_NODE = 1 << 20, 16 << 20
"""A shard that has at most this much history keeps it. On a node with many shards, they share the second amount."""

SURPLUS_SHARE = 0.1
"""The share of the history that is discarded beyond the need, so that a large store is not swept continuously."""


class Space(NamedTuple):
    """The free space of a node, and the thresholds of its `DiskReserve`."""

    expected_bytes: int
    """The free space once the stores have returned everything that is already compacted or unused."""
    low_bytes: int
    needed_bytes: int
    floor_bytes: int
    segment_bytes: int
    """The size of a log segment, by which the free space can drop between two checks."""


class ShardHistory(NamedTuple):
    """The history of a replica whose leader discards history on request."""

    parts: Sequence[HistoryPart]
    """The history that is not compacted, oldest first."""
    aged_revision: int
    """The newest revision that is no longer recent."""
    held_revision: int
    """The oldest revision that a compaction hold keeps readable, or 0 if there is no hold."""

    def is_held(self, part: HistoryPart) -> bool:
        """Return whether a backup may need this part."""
        return 0 < self.held_revision <= part.revision


def choose_discards(shards: Mapping[int, ShardHistory], space: Space) -> list[Discard]:
    """Return the history that the leaders of these shards should discard, which is none if there is enough space."""
    if space.expected_bytes >= space.low_bytes or not shards:
        return []

    margin = space.low_bytes - space.needed_bytes
    choice = _Choice(shards, space.expected_bytes)
    goal = space.low_bytes + margin // 2 + int(SURPLUS_SHARE * choice.remaining_bytes)
    choice.take(goal)

    # Watches and backups fail without the rest, so it goes only at the last moment, and only if that helps.
    threshold = space.needed_bytes if choice.free_bytes >= space.floor_bytes else space.floor_bytes
    if choice.free_bytes + choice.remaining_bytes >= threshold:
        critical = min(space.needed_bytes + space.segment_bytes + margin // 4, space.low_bytes)
        goal = critical + margin // 4
        if choice.free_bytes < critical:
            choice.take(goal, recent=True)
        if choice.free_bytes < critical:
            choice.take(goal, recent=True, held=True)

    return [choice.discards[number] for number in sorted(choice.discards)]


class _Choice:
    """The history that has been chosen so far, and the free space that will result."""

    def __init__(self, shards: Mapping[int, ShardHistory], free_bytes: int) -> None:
        self.free_bytes = free_bytes
        self.discards: dict[int, Discard] = {}
        self._shards = shards
        self._kept_bytes = min(KEPT_BYTES, KEPT_BYTES_OF_NODE // len(shards))
        self._parts = {number: deque(shard.parts) for number, shard in shards.items()}
        self._sizes = {number: sum(part.size for part in shard.parts) for number, shard in shards.items()}

    @property
    def remaining_bytes(self) -> int:
        """The history that can still be chosen."""
        return sum(max(0, size - self._kept_bytes) for size in self._sizes.values())

    def take(self, goal_bytes: int, *, recent: bool = False, held: bool = False) -> None:
        """Choose the oldest part of the shard that has the most history, until `goal_bytes` will be free.

        Recent and held parts are chosen only if `recent` and `held` allow it.
        """
        largest = [(-size, number) for number, size in self._sizes.items()]
        heapify(largest)
        while largest and self.free_bytes < goal_bytes:
            _, number = heappop(largest)
            shard = self._shards[number]
            parts = self._parts[number]
            if self._sizes[number] <= self._kept_bytes or (shard.is_held(parts[0]) and not held):
                continue
            if parts[0].revision > shard.aged_revision and not recent:
                return  # The part will soon be old enough, and shards with less history must not pay instead.

            part = parts.popleft()
            self.free_bytes += part.size
            self._sizes[number] -= part.size
            heappush(largest, (-self._sizes[number], number))

            discard = self.discards.setdefault(number, Discard(group=number))
            discard.through = part.revision
            discard.size_bytes += part.size
            discard.overrides_holds = shard.is_held(part)
