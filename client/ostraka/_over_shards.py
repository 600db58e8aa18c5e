"""What is done shard by shard."""

from __future__ import annotations

from ostraka._caller import Caller
from ostraka._codec import SMALLEST_KEY, check_revision
from ostraka._writer import Writer
from ostraka.clock import Clock
from ostraka.errors import Compacted, OutcomeUnknown
from ostraka.position import Position
from ostraka.transport import SHARDS, SPLIT
from ostraka.v1.cluster_pb2 import ShardsRequest, SplitRequest, SplitResponse
from ostraka.v1.exchange_pb2 import Command

AGAIN_S = 0.1
"""Between two tries to split at a key."""


class OverShards:
    """One client's."""

    def __init__(self, caller: Caller, writer: Writer, clock: Clock) -> None:
        self._caller = caller
        self._writer = writer
        self._clock = clock

    async def split(self, request: SplitRequest, timeout: float) -> SplitResponse:
        """Have a shard begin with the request's key, which may be said again; or divide the one that it names, once."""
        deadline = self._clock.now() + timeout
        while True:
            left = deadline - self._clock.now()
            try:
                return await self._caller.call_any(SPLIT, request, write=True, timeout=left)
            except OutcomeUnknown:
                if not request.key or self._clock.now() + AGAIN_S > deadline:
                    raise
                await self._caller.pause(self._clock.now() + AGAIN_S)

    async def compact(self, revision: int | Position, timeout: float) -> None:
        """Give up history: of the only shard, or of each as the position has it."""
        deadline = self._clock.now() + timeout
        check_revision("revision", revision)
        if isinstance(revision, int):
            return await self._compact(0, SMALLEST_KEY, revision, deadline)
        response = await self._caller.call_any(SHARDS, ShardsRequest(), write=False, timeout=timeout)
        refused = list[Compacted]()  # by shards without a change since they were compacted last
        keys = {shard.shard: shard.start or SMALLEST_KEY for shard in response.shards}
        revisions = {shard: revision.revision_of(key) for shard, key in keys.items()}  # may raise: before anything goes
        for shard, key in keys.items():
            try:
                await self._compact(shard, key, revisions[shard], deadline)
            except Compacted as error:
                refused.append(error)
        if len(refused) == len(response.shards):
            raise refused[0]

    async def _compact(self, shard: int, key: bytes, revision: int, deadline: float) -> None:
        command = Command()
        command.compact.shard, command.compact.revision = shard, revision
        await self._writer.write(command, key, deadline - self._clock.now())
