"""The records of a backup: cuts, and the shards and leases of a cut."""

from dataclasses import dataclass
from typing import NamedTuple

from ostraka._protocol.position import Position
from ostraka.v1.common_pb2 import Position as WirePosition

__all__ = ["Confirmation", "Cut", "Lease", "Shard"]

# The range of TTLs that a node accepts.
TTL_MS_MIN = 100
TTL_MS_MAX = 366 * 86_400_000


class Shard(NamedTuple):
    """A shard of the source cluster at a cut. Its key range ends where that of the next shard starts."""

    start: bytes
    revision: int
    generation: int = 0
    """With `token_base`, the parameters of the shard's fencing tokens: `(generation << 44) + token_base + revision`."""
    token_base: int = 0


class Lease(NamedTuple):
    """A lease at a cut."""

    id: int
    """An unsigned 64-bit number."""
    ttl_ms: int
    remaining_ms: int
    of_key: bool = False
    """Whether the lease was created as the TTL of a key. Such a lease ends with its last key."""
    owner: str = ""
    """The user who owns the lease, or empty if it has no owner."""


class Confirmation(NamedTuple):
    """The result of comparing the rows of a cut with the row hashes of the replicas."""

    is_confirmed: bool = False
    """Whether two independent replicas of every shard had exactly the cut's rows."""
    reason: str = "the replicas were not compared"
    """Why the rows are not confirmed, or empty if they are."""
    dissent: str = ""
    """Names the outvoted replicas that had other rows, if there were any."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cut:
    """A state of the source cluster that a backup has recorded, and that can be restored."""

    number: int
    """The first cut of a file has the number 1, and each update adds 1."""
    time_ms: int
    """The Unix time at which the cut was taken."""
    shards: tuple[Shard, ...]
    """The shards in key order."""
    consistent: bool
    """False if the data was read from one node without a quorum, so that it may contain partial transactions."""
    missing: tuple[tuple[bytes, bytes], ...]
    """The key ranges that the cut lacks. Each has a start and an exclusive end, which is empty if it is unbounded."""
    keys: int
    size_bytes: int
    """The total length of the keys and values."""
    leases: int
    changes: int
    """The number of keys that were put or deleted since the previous cut. It is 0 for the first cut."""
    row_hash: int
    lease_hash: int
    settings_hash: int
    confirmation: Confirmation = Confirmation()  # noqa: RUF009
    """Whether a second replica has confirmed the rows."""

    @property
    def position(self) -> Position:
        """The revision of each shard."""
        parts = [WirePosition.Part(start=shard.start, revision=shard.revision) for shard in self.shards]
        return Position(WirePosition(parts=parts))

    @property
    def highest_revision(self) -> int:
        """The highest revision of any shard."""
        return max((shard.revision for shard in self.shards), default=0)
