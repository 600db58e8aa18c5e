"""The messages of a snapshot transfer. The sender offers a snapshot, and the receiver requests it chunk by chunk.

Each message carries the ballot, and therefore the epoch, that the receiver had when it first requested data.
"""

from dataclasses import dataclass

from ostraka_server.base.values import Ballot

CHUNK_BYTES = 256 << 10
"""The size of every chunk except the last one, in all releases. A receiver computes its offsets from it."""


@dataclass(frozen=True, slots=True)
class WantSnapshot:
    """A replica that has no usable store requests a snapshot at `slot` or later."""

    ballot: Ballot
    slot: int


@dataclass(frozen=True, slots=True)
class OfferSnapshot:
    """Offers the state at `slot`. `size` and `digest` describe the whole snapshot file.

    An empty offer, whose size is 0, shows that the sender is working on a request.
    """

    ballot: Ballot
    slot: int
    size: int
    digest: bytes


@dataclass(frozen=True, slots=True)
class RequestChunk:
    """Requests the bytes from `offset` on of the snapshot with this digest."""

    ballot: Ballot
    digest: bytes
    offset: int


@dataclass(frozen=True, slots=True)
class Chunk:
    """The bytes of a snapshot from `offset` on."""

    ballot: Ballot
    digest: bytes
    offset: int
    data: bytes


SnapshotMessage = WantSnapshot | OfferSnapshot | RequestChunk | Chunk
