"""The interface through which a list reads the cluster."""

from collections.abc import Sequence
from typing import Protocol

from ostraka._protocol.position import Position
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import RangeRequest, RangeResponse

type Span = tuple[bytes, bytes | None]
"""The key range [start, end). An end of None is unbounded."""


class Source(Protocol):
    """Executes reads as one user. A read of compacted history raises `Compacted`, and other errors are its own."""

    async def read(self, command: Command) -> Reply:
        """Execute a read of one key or of its changes."""

    async def snapshot(self, spans: Sequence[Span]) -> Position:
        """Return the position of a snapshot of ascending ranges.

        It may cover only the first of the keys, and the list then ends early.
        """

    async def scan(self, request: RangeRequest) -> RangeResponse:
        """Read the first keys of a range."""

    async def readable(self, prefix: bytes) -> Sequence[Span]:
        """Return the parts of a prefix that are listed for this user, in ascending order."""

    def shard_end(self, key: bytes) -> bytes | None:
        """Return the end of the key's shard, or None for the last shard. The result may be outdated."""
