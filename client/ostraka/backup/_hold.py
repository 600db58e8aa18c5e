"""Compaction holds, which keep a cut readable while a backup or a dump reads it.

1. Every shard is held before the cut is taken, so no automatic compaction can pass the cut in between.
2. Each shard's hold is renewed by a task of its own, so a shard without a leader delays no other.
3. A renewal reports where its shard ends. After a split, the child shard therefore gets a task too. The child shares
   its parent's revisions, so the cut still names the revision to hold.
4. A failed renewal is repeated and never raised. If the hold is lost, the reads at the cut raise `Compacted`.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

from ostraka._core.state.base import core_of
from ostraka._protocol.key_ranges import SMALLEST_KEY
from ostraka._protocol.position import Position
from ostraka._protocol.scatter import scatter
from ostraka._util.background import Background
from ostraka.errors import OstrakaError, Permanent
from ostraka.v1.backup_pb2 import HoldRequest, HoldResponse
from ostraka.v1.common_pb2 import Position as WirePosition
from ostraka.v1.exchange_pb2 import Command
lazy from ostraka.aio import Client

RENEW_INTERVAL_S: Final = 3.0
"""The time between two renewals, and the timeout of each. A new leader waits for several of them before it compacts."""

RELEASE_TIMEOUT_S: Final = 0.5
"""The time limit for releasing a hold. A hold that is not released expires."""


async def shard_starts(client: Client) -> list[bytes]:
    """Return the first keys of the shards that some node knows, in order. Later splits may be missing."""
    return [shard.start or SMALLEST_KEY for shard in (await client.shards()).shards]


async def visit_shards(client: Client, visit: Callable[[bytes], Awaitable[bytes]]) -> None:
    """Call `visit` concurrently with the first key of each shard. It returns the shard's end, which reveals splits."""
    # The dict is an ordered set. `scatter` calls `starts.keys` repeatedly, so it also visits the keys that steps add.
    starts = dict.fromkeys(await shard_starts(client))

    async def step(start: bytes) -> None:
        end = await visit(start)
        if end:
            starts[end] = None

    await scatter(step, starts.keys)


class Hold:
    """A cut that automatic compaction does not pass. Obtain it from `held_cut`."""

    def __init__(self, renewer: _Renewer, cut: Position) -> None:
        self._renewer = renewer
        self.cut = cut
        """The cut that `held_cut` has taken, or the last one that was passed to `advance`."""

    async def next_cut(self) -> Position:
        """Take a new cut. The hold does not move, so the changes since the held cut stay readable.

        Raises:
            Retryable: A shard did not respond in time.
        """
        return await self._renewer.client.position()

    def advance(self, cut: Position) -> None:
        """Move the hold to a later cut, and allow the history before it to be compacted."""
        self.cut = cut
        self._renewer.position = cut


@asynccontextmanager
async def held_cut(client: Client, since: Position | None = None, *, required: bool = True) -> AsyncIterator[Hold]:
    """Take a cut, and keep it from being compacted automatically until the end of an `async with` block.

    The hold is renewed in the background, so the block must not stall the event loop for more than a few seconds. It
    survives leader changes, moves and splits. It does not prevent a manual compaction, or one that keeps a disk from
    becoming full. It loses its effect after 6 hours at the same cut.

    Args:
        since: An earlier cut, from which the history is held instead until `Hold.advance` is called.
        required: If false, take the cut without a hold if the cluster rejects holds.

    Raises:
        TooLarge: A shard already has the maximum number of holds.
        Retryable: A shard did not respond in time.

    Example:
        async with held_cut(client) as hold:
            async for kv in client.range(revision=hold.cut):
                print(kv.key)
    """
    renewer = _Renewer(client, since)
    try:
        try:
            await renewer.start()
        except Permanent:
            if required:
                raise
        hold = Hold(renewer, await client.position())
        if since is None:
            hold.advance(hold.cut)
        yield hold
    finally:
        await renewer.stop()


class _Renewer:
    """Places one hold in every shard, renews it and releases it."""

    def __init__(self, client: Client, position: Position | None) -> None:
        self.client = client
        self.position = position
        """The revisions to hold. While it is None, a request holds its shard's current revision."""
        self._core = core_of(client)
        self._id = self._core.ids.getrandbits(64)
        self._starts: dict[bytes, None] = {}
        """The first keys of the shards that may have the hold."""
        self._background = Background()

    async def start(self) -> None:
        """Hold every shard, and start the renewals."""
        revisions = dict[bytes, int]()

        async def hold(start: bytes) -> bytes:
            response = await self._send(start, self._core.timeout)
            revisions[start] = response.header.revision
            self._starts[start] = None
            return response.end

        await visit_shards(self.client, hold)

        # Until there is a cut, the renewals must keep these revisions instead of following the current ones.
        if self.position is None:
            parts = [WirePosition.Part(start=key, revision=revisions[key]) for key in sorted(revisions)]
            self.position = Position(WirePosition(parts=parts))

        for start in self._starts:
            self._background.start(self._renew(start, delay=RENEW_INTERVAL_S))

    async def stop(self) -> None:
        """End the renewals, and try to release the hold."""
        await self._background.cancel()
        releases = (self._send(start, RELEASE_TIMEOUT_S, release=True) for start in self._starts)
        await asyncio.gather(*releases, return_exceptions=True)

    async def _renew(self, start: bytes, delay: float = 0.0) -> None:
        caller = self._core.caller
        clock = self._core.clock
        due = clock.now() + delay
        while not caller.is_closed:
            await caller.pause(due)
            due = clock.now() + RENEW_INTERVAL_S
            with suppress(OstrakaError):
                response = await self._send(start, RENEW_INTERVAL_S)
                self._include(response.end)

            # A shard without a leader cannot report its child, but the client's layout may have that child. Only the
            # task of the first shard checks the layout, on behalf of all shards.
            if start == SMALLEST_KEY:
                for known in caller.router.starts:
                    self._include(known)

    def _include(self, start: bytes) -> None:
        """Start to renew the hold in the shard that begins at `start`, unless that is being done already."""
        if start and start not in self._starts:  # The last shard reports an empty end, at which no shard starts.
            self._starts[start] = None
            self._background.start(self._renew(start))

    async def _send(self, key: bytes, timeout: float, *, release: bool = False) -> HoldResponse:
        revision = 0 if self.position is None else self.position.revision_of(key)
        command = Command(hold=HoldRequest(key=key, hold=self._id, revision=revision, release=release))
        return (await self._core.query(command, key, timeout)).hold
