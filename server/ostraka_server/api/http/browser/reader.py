"""Executes the reads of one HTTP request through the gateway, as the user who sent it."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from typing import Final

from ostraka.clock import Clock, next_turn
from ostraka.v1.access_pb2 import READ
from ostraka.v1.common_pb2 import BOUNDED
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import RangeRequest, RangeResponse
from ostraka_server.access.guard import ClientCaller
from ostraka_server.access.rights import Need
from ostraka_server.api.http.page_server import CONNECTION_S
from ostraka_server.calls.conditions import is_temporary
from ostraka_server.calls.errors import RequestFailed
from ostraka_server.commands.bounds import FROM_KEY_ON, Bounds, after_prefix, prefix_within
from ostraka_server.gateway.gateway import Gateway
from ostraka_server.gateway.unary import execute

PAGE_S: Final = 1.5
"""The time after which a list ends early."""
REQUEST_S: Final = CONNECTION_S - 1
"""The deadline for all reads. It leaves time to send an error."""
RETRY_S_MIN: Final = 0.05
STALENESS_MS: Final = 500
LOWEST_KEY: Final = b"\0"


class Reader:
    """The viewer's access to the data. Each read raises RequestFailed if it is denied or fails."""

    def __init__(self, gateway: Gateway, caller: ClientCaller, clock: Clock) -> None:
        self._gateway = gateway
        self._caller = caller
        self._clock = clock
        self._began = clock.now()

    @property
    def is_late(self) -> bool:
        """Whether a list should end now, and leave the rest to its next page."""
        return self._clock.now() >= self._began + PAGE_S

    def may_read(self, prefix: bytes) -> bool:
        """Return whether the viewer may read all keys with this prefix."""
        actor = self._caller.actor
        if actor is None or not actor.enforced:
            return True
        return self._caller.rights.allows(Need(READ, prefix or LOWEST_KEY, after_prefix(prefix)))

    def readable(self, prefix: bytes) -> list[Bounds]:
        """Return the parts of a prefix that the viewer may read, in order. Each lies in one shard."""
        if self.may_read(prefix):
            ranges = [Bounds(prefix, after_prefix(prefix))]
        else:
            grants = (each for each in self._caller.rights.grants() if each.permission == READ)
            ranges = [part for each in grants if (part := prefix_within(prefix, each.start, each.end or None))]

        return [
            Bounds(max(start, shard.start, LOWEST_KEY), min(filter(None, (end, shard.end)), default=None))
            for start, end in ranges
            for shard in self._gateway.layout.within(start, end)
        ]

    async def keys(self, start: bytes, end: bytes | None, limit: int) -> RangeResponse:
        """Read the first keys of a range, without their values."""
        return await self._range(start, end, RangeRequest(limit=limit, keys_only=True, without_count=True))

    async def count(self, start: bytes, end: bytes | None) -> int:
        """Count the keys of a range."""
        return (await self._range(start, end, RangeRequest(count_only=True))).count

    async def values(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        """Return the values of those keys that exist, with one command for each shard. The values must be small."""
        found: dict[bytes, bytes] = {}
        for _, batch in groupby(sorted(keys), self._gateway.shard_of):
            command = Command()
            command.gets.keys.extend(batch)
            found |= {row.key: row.value for row in (await self.read(command)).range.kvs}
        return found

    async def read(self, command: Command) -> Reply:
        """Execute a read. Like the SDK, wait for a rate limit or an election if the deadline allows it."""
        deadline = self._began + REQUEST_S
        while True:
            await next_turn()  # A reply from memory is immediate, so a series of reads would block the event loop.
            reply = await execute(self._gateway, command, deadline - self._clock.now(), self._caller)
            if not reply.HasField("error"):
                return reply

            pause_s = max(reply.error.detail.retry_after_ms / 1000, RETRY_S_MIN)
            if not is_temporary(reply) or self._clock.now() + pause_s >= deadline:
                raise RequestFailed(reply)
            await self._clock.sleep(pause_s)

    async def _range(self, start: bytes, end: bytes | None, options: RangeRequest) -> RangeResponse:
        request = RangeRequest(key=start, range_end=end or FROM_KEY_ON, strength=BOUNDED, max_staleness_ms=STALENESS_MS)
        request.MergeFrom(options)
        return (await self.read(Command(range=request))).range
