"""What is done shard by shard."""

from __future__ import annotations

from ostraka._calls.caller import Caller
from ostraka._calls.writer import Writer
from ostraka._codec import SMALLEST_KEY, check_revision
from ostraka.clock import Clock
from ostraka.errors import Compacted, DeadlineExceeded, OstrakaError, OutcomeUnknown
from ostraka.position import Position
from ostraka.transport import SHARDS, SPLIT
from ostraka.v1.cluster_pb2 import ShardsRequest, SplitRequest, SplitResponse
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.lock_pb2 import TokenFloorRequest

AGAIN_S = 0.1
"""Between two tries to split at a key, or to learn the shards."""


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
        keys = await self._first_keys(revision, deadline)
        revisions = {shard: revision.revision_of(key) for shard, key in keys.items()}  # may raise: before anything goes
        refused = list[Compacted]()  # by shards without a change since they were compacted last
        for asked, (shard, key) in enumerate(keys.items()):
            try:
                await self._compact(shard, key, revisions[shard], deadline)
            except Compacted as error:
                refused.append(error)
            except OstrakaError as error:
                if asked == len(refused):
                    raise
                why = f"some shards are compacted, and it is safe to repeat; of shard {shard}: {error.why}"
                raise OutcomeUnknown(why) from error
        if len(refused) == len(keys):
            raise refused[0]

    async def raise_token_floor(self, floor: int, timeout: float) -> None:
        """Raise the token floor of each shard in key order. Each response names the start of the next shard."""
        deadline, name = self._clock.now() + timeout, SMALLEST_KEY
        while name:
            command = Command(token_floor=TokenFloorRequest(name=name, floor=floor))
            try:
                name = (await self._writer.write(command, name, deadline - self._clock.now())).token_floor.end
            except OstrakaError as error:
                if name == SMALLEST_KEY:
                    raise
                why = f"the floor was raised in only some shards, and it is safe to repeat the call: {error.why}"
                raise OutcomeUnknown(why) from error

    async def _first_keys(self, position: Position, deadline: float) -> dict[int, bytes]:
        """By shard, as told by a node that knows of all in the position."""
        wanted = {part.start for part in position.wire.parts[1:]}
        while True:
            left = deadline - self._clock.now()
            response = await self._caller.call_any(SHARDS, ShardsRequest(), write=False, timeout=left)
            keys = {shard.shard: shard.start or SMALLEST_KEY for shard in response.shards}
            if not (unknown := wanted.difference(keys.values())):
                return keys
            if self._clock.now() + AGAIN_S >= deadline:
                why = f"no node has told of the position's shard that begins with {min(unknown)!r}"
                raise DeadlineExceeded(f"{why}: it may be the position of another cluster")
            await self._caller.pause(self._clock.now() + AGAIN_S)

    async def _compact(self, shard: int, key: bytes, revision: int, deadline: float) -> None:
        command = Command()
        command.compact.shard, command.compact.revision = shard, revision
        await self._writer.write(command, key, deadline - self._clock.now())
