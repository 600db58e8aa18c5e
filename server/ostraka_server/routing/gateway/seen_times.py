"""Checks the logical time that a client sends with a write, so that no client can move the shards' clocks at will.

A time is *plausible* if a clock that this node can read has nearly reached it. Only a wrong wall clock makes an honest
client send another one. The call then waits until some shard confirms that time, or else gets the highest real one.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from ostraka._protocol.key_ranges import SMALLEST_KEY, next_key
from ostraka._util.background import Background
from ostraka._util.clock import Clock
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.snapshot_pb2 import CutRequest
from ostraka_server.replica.calls.call import Call
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.replica.calls.deadlines import DeadlineQueue
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.replica.calls.phases import Phase
from ostraka_server.routing.gateway.shard_client import ShardClient

LEAD_MS_MAX: Final = 1000
"""How far a plausible time may be ahead of the wall clock. It is too little to make a read with `at=` fail."""

_UNCONFIRMED: Final = (
    "this node cannot reach the shard whose data the client has seen last, and the clock of a node is or was wrong: "
    "send the request to another node"
)


class SeenTimes:
    """Holds the calls whose `seen_time` has yet to be confirmed."""

    def __init__(self, clock: Clock, resume: Callable[[Call], None]) -> None:
        """`resume` continues with a call that was held."""
        self.plausible = 0
        """A time up to which no call needs `intercept`."""
        self._resume = resume
        self._background = Background()
        self._waiting = DeadlineQueue[asyncio.Task[None]](
            clock, on_drop=lambda _, task: task.cancel(), phase=Phase.CROSS_SHARD
        )

    def intercept(self, call: Call, shards: ShardClient) -> bool:
        """Hold a call unless its time is plausible, and return whether it is held."""
        if self._is_plausible(call.parsed.seen_time, shards):
            return False
        self._waiting.add(call, self._background.start(self._resume_once_confirmed(call, shards)))
        return True

    async def confirm(self, time: int, shards: ShardClient, deadline: float) -> int:
        """Return a client's time, or the highest real one if that is lower. Raises RequestFailed."""
        if time <= self.plausible or self._is_plausible(time, shards):
            return time

        keys = [shard.start or SMALLEST_KEY for shard in shards.table.layout.shards]
        commands = (Command(cut=CutRequest(start=key, end=next_key(key), time=1)) for key in keys)
        requests = [asyncio.create_task(shards.request(command, deadline)) for command in commands]
        have_all_responded = True
        try:
            # The first shard that confirms the time suffices, so that an unrelated outage does not delay the write.
            for next_reply in asyncio.as_completed(requests):
                reply = await next_reply
                have_all_responded &= reply.HasField("cut")
                self.plausible = max(self.plausible, reply.cut.now)
                if time <= self.plausible:
                    break
        finally:
            for request in requests:
                request.cancel()

        if time > self.plausible and not have_all_responded:
            raise RequestFailed(Condition.NO_READ_INDEX.reply(_UNCONFIRMED))
        return min(time, self.plausible)

    def _is_plausible(self, time: int, shards: ShardClient) -> bool:
        # No lead is added to the running clock, because it follows the times that it accepts.
        for group in shards.local.groups.values():
            running = group.present().time if group.has_state else 0
            self.plausible = max(self.plausible, running, 1000 * (group.wall.unix_ms() + LEAD_MS_MAX))
            if time <= self.plausible:
                return True
        return False

    async def _resume_once_confirmed(self, call: Call, shards: ShardClient) -> None:
        try:
            call.parsed.seen_time = await self.confirm(call.parsed.seen_time, shards, call.deadline)
        except RequestFailed as failed:
            self._waiting.remove(call)
            call.respond(failed.reply)
        else:
            self._waiting.remove(call)
            self._resume(call)
