"""The routing table: which shard holds which keys, and which nodes host and lead each shard.

Everything in the table is a hint. A node that lags sends a request to the wrong place, and the replica that receives it
has the last word. The system group also stores the shard layout (`cluster/layout_publisher.py`), to allocate each
shard number once and to inform a starting node of shards of which it has no replica. Routing never waits for it.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

from google.protobuf.message import DecodeError

from ostraka_server.replica.disk.log import MAX_GROUPS
from ostraka_server.wire.layout_pb2 import Layout as StoredLayout

SYSTEM_GROUP = 0
SYSTEM_SHARD = 0
FIRST_GROUP = 1
FIRST_SHARD = 1

SHARDS: Mapping[int, int] = {SYSTEM_GROUP: SYSTEM_SHARD, FIRST_GROUP: FIRST_SHARD}
"""Maps the groups of a new cluster to their shards. Every later shard has the same number as its group."""

SHARDS_MAX = MAX_GROUPS // 2
"""Each shard uses two group numbers: its own, and one that is reserved for its next child shard."""

LAYOUT_KEY = b"layout"
"""The key of the stored shard layout in the system group, whose keys clients cannot access."""


class MalformedLayout(ValueError):
    """The stored bytes are not a valid shard layout."""


@dataclass(frozen=True, slots=True)
class Shard:
    """A shard and its key range [start, end). An `end` of b"" means unbounded."""

    shard: int
    group: int
    start: bytes
    end: bytes
    revision: int = 0
    """The revision of the split that created the shard. The shard shares its parent's history up to this revision."""
    next: int = 0
    """The number that is reserved for the next child shard, or 0 if there is none yet."""


@dataclass(frozen=True, slots=True)
class Layout:
    """The shard layout: all shards in key order, which together cover every key once.

    `number` is the version of the layout. It increases when a split adds a shard.
    """

    number: int
    shards: tuple[Shard, ...]
    allotted: int = 0
    """The highest number that was ever used or reserved for a shard."""
    _starts: list[bytes] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        assert _cover_every_key_once(self.shards)
        object.__setattr__(self, "_starts", [shard.start for shard in self.shards])

    def shard_of(self, key: bytes) -> Shard:
        """Return the shard that holds `key`."""
        return self.shards[bisect_right(self._starts, key) - 1]

    def within(self, start: bytes, end: bytes | None) -> Sequence[Shard]:
        """Return the shards that overlap [start, end), at least one. An `end` of None means unbounded."""
        first = bisect_right(self._starts, start) - 1
        last = len(self.shards) if end is None else bisect_left(self._starts, end)
        return self.shards[first : max(last, first + 1)]

    def encode(self) -> bytes:
        """Return the serialized shard layout, which the system group stores under `LAYOUT_KEY`."""
        stored = StoredLayout(number=self.number, allotted=self.allotted)
        for shard in self.shards:
            stored.shards.add(
                shard=shard.shard,
                group=shard.group,
                start=shard.start,
                end=shard.end,
                next=shard.next,
                revision=shard.revision,
            )
        return stored.SerializeToString()

    @classmethod
    def decode(cls, stored: bytes) -> Layout:
        """Parse the result of `encode`. Raises MalformedLayout."""
        try:
            layout = StoredLayout.FromString(stored)
        except DecodeError as error:
            raise MalformedLayout("the stored shard layout cannot be decoded") from error
        shards = tuple(
            Shard(shard.shard, shard.group, shard.start, shard.end, shard.revision, shard.next)
            for shard in layout.shards
        )
        if not _cover_every_key_once(shards):
            raise MalformedLayout(f"the shards in layout {layout.number} overlap or leave a gap in the key space")
        return cls(layout.number, shards, layout.allotted)


def allot(local: Layout, stored: Layout, retired: int = 0) -> Layout:
    """Merge this node's shard layout into the stored one, and reserve shard numbers for future splits.

    Every shard gets one number for its next child, so it can split once while the system group has no leader. Existing
    reservations are kept. A shard can use its reserved number without asking the system group, so no more numbers are
    reserved than the log supports groups. Reservations up to `retired` are replaced, because splits that a recovery has
    lost may have used them.
    """
    all_shards = (*stored.shards, *local.shards)  # Either layout may lack shards of the other.
    highest_in_use = max(max(shard.group, shard.next) for shard in all_shards)
    highest = max(retired, stored.allotted, highest_in_use)
    by_start = {shard.start: shard for shard in all_shards}
    taken = {shard.group for shard in by_start.values()}
    reserved = {shard.group: shard.next for shard in stored.shards}

    shards = []
    for start, end in pairwise((*sorted(by_start), b"")):
        shard = by_start[start]
        number = reserved.get(shard.group, 0)
        needs_number = number <= retired or number in taken  # The reservation is missing, retired or used.
        if needs_number:
            if highest + 1 < MAX_GROUPS:
                highest += 1
                number = highest
            else:
                number = 0  # No number is left, so the shard cannot split.
        shards.append(replace(shard, end=end, next=number))
    return Layout(len(shards), tuple(shards), highest)


def _cover_every_key_once(shards: Sequence[Shard]) -> bool:
    if not shards or shards[0].start or shards[-1].end:
        return False
    return all(left.start < left.end == right.start for left, right in pairwise(shards))


FIRST_LAYOUT = Layout(1, (Shard(FIRST_SHARD, FIRST_GROUP, b"", b""),))


@dataclass(frozen=True, slots=True)
class ShardDescriptor:
    """The key range and the location of one shard, as far as this node knows them."""

    shard: Shard
    """The shard's numbers and key range."""
    epoch: int = 0
    """The membership version (epoch) to which `replicas` applies, or 0 if only the key range is known."""
    replicas: tuple[str, ...] = ()
    """The names of the nodes whose replicas vote. Learners serve no requests, so they are not listed."""
    leader: str | None = None
    """The name of the leader's node, or None if it is unknown."""
    feature_level: int = 0
    """A feature level that the shard has reached, or 0 if none is known."""


class RoutingTable:
    """The descriptors of all groups that a node knows of, and the shard layout that follows from them.

    The layout is the union of the shard boundaries in all descriptors, so it only grows.
    """

    def __init__(self) -> None:
        self.layout = FIRST_LAYOUT
        self.retired = 0
        """No split may use a shard number up to this one, because a recovery may have lost a split that has."""
        self._skipped_layouts = 0
        """The layout's version is the number of shards plus this offset. See `note_recoveries`."""
        self._descriptors = {group: ShardDescriptor(Shard(shard, group, b"", b"")) for group, shard in SHARDS.items()}
        self._listeners: list[Callable[[int], object]] = []

    @property
    def has_one_shard(self) -> bool:
        """Whether one shard holds all keys."""
        return len(self.layout.shards) == 1

    def note_recoveries(self, recoveries: int, retired: int) -> None:
        """Skip the layout versions and the shard numbers of the splits that this many recoveries may have lost.

        SDKs ignore a layout whose version is lower than one that they have seen.
        """
        self.retired = retired
        self._skipped_layouts = recoveries * MAX_GROUPS
        self.layout = replace(self.layout, number=self._skipped_layouts + len(self.layout.shards))

    def subscribe(self, listener: Callable[[int], object]) -> None:
        """Call `listener` with a group's number after each update of its descriptor."""
        self._listeners.append(listener)

    def update(self, *descriptors: ShardDescriptor) -> None:
        """Add or replace descriptors. A new shard takes its keys from the shard that held its first key."""
        changes_layout = not all(self.has(descriptor.shard) for descriptor in descriptors)
        self._descriptors.update((descriptor.shard.group, descriptor) for descriptor in descriptors)

        if changes_layout:
            # Each shard ends where the next one starts, because a descriptor's own end may predate a split.
            data_shards = [known.shard for group, known in self._descriptors.items() if group != SYSTEM_GROUP]
            shards = {shard.start: shard for shard in data_shards}
            bounds = pairwise((*sorted(shards), b""))
            number = self._skipped_layouts + len(shards)
            self.layout = Layout(number, tuple(replace(shards[start], end=end) for start, end in bounds))

        for descriptor in descriptors:
            for listener in self._listeners:
                listener(descriptor.shard.group)

    def has(self, shard: Shard) -> bool:
        """Return whether the layout has this shard, and knows the revision of its split if `shard` does."""
        known = self._descriptors.get(shard.group)
        return known is not None and known.shard.revision >= shard.revision

    def descriptor(self, group: int) -> ShardDescriptor | None:
        """Return the descriptor of a group, or None if this node does not know the group."""
        return self._descriptors.get(group)

    def leader_of(self, group: int) -> str | None:
        """Return the node that leads a group, or None if it is unknown."""
        descriptor = self._descriptors.get(group)
        return None if descriptor is None else descriptor.leader

    def shard(self, number: int) -> Shard | None:
        """Return the shard that has this shard number, if the routing table knows one."""
        return next((shard for shard in self.layout.shards if shard.shard == number), None)
