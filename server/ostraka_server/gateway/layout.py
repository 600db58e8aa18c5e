"""The layout: which shard has which keys. Every group knows its own, and each node has a replica of every group; so a
node tells the whole from what its own replicas have applied (`router.py`), and waits for nobody.

The system group keeps the layout, too, after the fact, under one of its keys (`layout_publisher.py`): with the numbers
that the shards to come will have, since no number is used twice.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

from google.protobuf.message import DecodeError

from ostraka_server.disk.log import MAX_GROUPS
from ostraka_server.machine import KeyRange
from ostraka_server.wire.layout_pb2 import Layout as StoredLayout

SYSTEM_GROUP = 0
SYSTEM_SHARD = 0
FIRST_GROUP = 1
FIRST_SHARD = 1

SHARDS: Mapping[int, int] = {SYSTEM_GROUP: SYSTEM_SHARD, FIRST_GROUP: FIRST_SHARD}
"""The groups that a cluster is formed with, and the shards that they serve. Every later shard has its group's
number."""

SHARDS_MAX = MAX_GROUPS // 2
"""Each takes two numbers: its own, and that of the next shard that is split off from it."""

LAYOUT_KEY = b"layout"
"""In the system group's own key space, which clients cannot reach."""


class MalformedLayout(ValueError):
    """The bytes are not a layout that can be served by."""


@dataclass(frozen=True, slots=True)
class Shard:
    """Keys of [start, end); an `end` of b"" means no end."""

    shard: int
    group: int
    start: bytes
    end: bytes
    revision: int = 0
    """Of the shard that it was split off from, and its own, when that was done: up to it they have the same past."""
    next: int = 0
    """The number of the shard that will be split off from it next; 0 where none was allotted yet."""


@dataclass(frozen=True, slots=True)
class Layout:
    """Shards in key order; together they cover every key once. A higher number is a later layout: splits add shards."""

    number: int
    shards: tuple[Shard, ...]
    allotted: int = 0
    """The highest number that was ever given to a shard, or set aside for one."""
    _starts: list[bytes] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        assert _cover_every_key_once(self.shards)
        object.__setattr__(self, "_starts", [shard.start for shard in self.shards])

    def shard_of(self, key: bytes) -> Shard:
        """The shard that has `key`."""
        return self.shards[bisect_right(self._starts, key) - 1]

    def within(self, start: bytes, end: bytes | None) -> Sequence[Shard]:
        """The shards that have keys of [start, end), at least one; an `end` of None means no end."""
        first = bisect_right(self._starts, start) - 1
        last = len(self.shards) if end is None else bisect_left(self._starts, end)
        return self.shards[first : max(last, first + 1)]

    def encode(self) -> bytes:
        """As it is stored under LAYOUT_KEY."""
        stored = StoredLayout(number=self.number, allotted=self.allotted)
        for s in self.shards:
            stored.shards.add(shard=s.shard, group=s.group, start=s.start, end=s.end, next=s.next)
        return stored.SerializeToString()

    @classmethod
    def decode(cls, stored: bytes) -> Layout:
        """The inverse of `encode`. Raises MalformedLayout."""
        try:
            layout = StoredLayout.FromString(stored)
        except DecodeError as error:
            raise MalformedLayout("the stored shard layout cannot be decoded") from error
        shards = tuple(Shard(s.shard, s.group, s.start, s.end, next=s.next) for s in layout.shards)
        if not _cover_every_key_once(shards):
            raise MalformedLayout(f"the shards in layout {layout.number} overlap or leave a gap in the key space")
        return cls(layout.number, shards, layout.allotted)


def layout_of(domains: Mapping[int, KeyRange]) -> Layout:
    """As the groups' machines have it, by the groups' numbers. One whose machine is not here, or lags, counts with what
    it began with."""
    shards, following = [], [Shard(FIRST_SHARD, FIRST_GROUP, b"", b"")]
    while following:
        shard = following.pop()
        births = domains[shard.group].children if shard.group in domains else ()
        end = births[-1].start if births else shard.end
        shards.append(replace(shard, end=end))
        following += [Shard(each.group, each.group, each.start, each.end, each.revision) for each in births]
    return Layout(len(shards), tuple(sorted(shards, key=lambda shard: shard.start)))


def allot(present: Layout, known: Layout) -> Layout:
    """The shards of both, with the number that each one's next split will have. What `known` has set aside stays so.

    Any of these numbers may come to be a group, without anybody being asked. So there are no more than a log takes."""
    highest = max(known.allotted, *(max(each.group, each.next) for each in (*present.shards, *known.shards)))
    by_start = {each.start: each for each in (*known.shards, *present.shards)}  # whoever leads now may be behind
    taken, set_aside = {each.group for each in by_start.values()}, {each.group: each.next for each in known.shards}
    shards = []
    for start, end in pairwise((*sorted(by_start), b"")):
        number = set_aside.get(by_start[start].group, 0)
        if not number or number in taken:
            number = highest + 1 if highest + 1 < MAX_GROUPS else 0
            highest = max(highest, number)
        shards.append(replace(by_start[start], end=end, next=number))
    return Layout(len(shards), tuple(shards), highest)


def _cover_every_key_once(shards: Iterable[Shard]) -> bool:
    shards = tuple(shards)
    if not shards or shards[0].start or shards[-1].end:
        return False
    return all(left.start < left.end == right.start for left, right in pairwise(shards))


FIRST_LAYOUT = Layout(1, (Shard(FIRST_SHARD, FIRST_GROUP, b"", b""),))
