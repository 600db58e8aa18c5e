"""Reconstructs the order in which the contenders of a recipe have joined its line, which is the order of admission.

The revisions of their keys give that order if one of two contenders has joined while the line was in one shard, because
both halves of a split continue above its revision. A contender that joins a line in several shards publishes its
*frontier* as the value of its lock: the latest revision at which a predecessor has joined in each of them.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cmp_to_key, partial
from typing import Protocol

from ostraka._protocol.position import Position
from ostraka.v1.common_pb2 import Position as WirePosition
from ostraka.v1.lock_pb2 import LockOwner


class Contender(Protocol):
    """The key of a contender."""

    @property
    def key(self) -> bytes: ...

    @property
    def create_revision(self) -> int: ...


def frontier_of(prefix: bytes, predecessors: Iterable[Contender], shards: Position) -> bytes:
    """Return the value that a contender publishes. `shards` is a position of its line from after the join."""
    # The line's prefix is left out, because it can be as long as the value of a lock.
    _, *upper = (part.start.removeprefix(prefix) for part in shards.wire.parts if not part.same_shard)
    frontier = WirePosition(parts=[WirePosition.Part(start=start) for start in (b"", *upper)])
    for row in predecessors:
        part = frontier.parts[bisect_right(upper, row.key.removeprefix(prefix))]
        part.revision = max(part.revision, row.create_revision)
    return str(Position(frontier)).encode()


def in_joining_order[Row: Contender](
    prefix: bytes, rows: Iterable[Row], owners: Mapping[bytes, LockOwner]
) -> list[Row]:
    """Sort the keys of a line, given the holders of their locks. A key without one has left, and is omitted."""
    line = sorted((row for row in rows if row.key in owners), key=lambda row: row.create_revision)
    frontiers: dict[bytes, Position] = {}
    for row in line:
        if value := owners[row.key].value:
            with suppress(ValueError):  # Another program has written the value.
                frontiers[row.key] = Position.parse(value.decode())

    def precedes(row: Row, other: Row) -> bool:
        return frontiers[other.key].includes(row.key.removeprefix(prefix), row.create_revision)

    with_frontier = [row for row in line if row.key in frontiers]
    with_frontier.sort(key=cmp_to_key(lambda row, other: -1 if precedes(row, other) else 1))

    def place(row: Row) -> tuple[int, bool]:
        # A contender comes after those with a frontier that it does not precede, which includes itself.
        return bisect_left(with_frontier, True, key=partial(precedes, row)), row.key not in frontiers

    return sorted(line, key=place)
