"""Gets of keys in several shards, as one command: a client's batch stays whole, however many shards there are.

Rule 1. Each shard's keys are read at a read point of their own, as if they had been asked for by themselves.
Rule 2. No key waits long for another shard. Where a part fails, finds no room in the answer or comes long after the
first, the whole is refused, and its caller asks each shard by itself.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from ostraka.clock import Clock, Timer
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.calls import errors
from ostraka_server.calls.call import Call
from ostraka_server.gateway.layout import Shard

PATIENCE_S: Final = 0.1
PATIENCE_SHARE: Final = 0.25
"""Of the time that the call has left: the rest is for asking again."""

Route = Callable[[Call], None]


class SpreadGets:
    """One such call."""

    def __init__(self, call: Call, shards: Sequence[Shard], bytes_max: int, clock: Clock) -> None:
        """`bytes_max`: of the answer."""
        self._call = call
        self._room = bytes_max
        self._whole = Reply()
        self._parts: dict[int, Call] = {}
        """By group, those that are not answered yet."""
        self._clock = clock
        self._timer: Timer | None = None
        keys = sorted(call.request.keys)
        for shard in shards:
            if own := keys[bisect_left(keys, shard.start) : bisect_left(keys, shard.end) if shard.end else None]:
                self._add(shard.group, own)

    def begin(self, route: Route) -> None:
        """Send every part through `route`."""
        for part in list(self._parts.values()):
            if not part.is_done:
                route(part)

    def _add(self, group: int, keys: Sequence[bytes]) -> None:
        command, call = Command(), self._call
        command.gets.keys.extend(keys)
        command.gets.takes_columns = call.request.takes_columns
        answer = partial(self._take, group, keys[0] <= call.key <= keys[-1])
        part = Call(command.SerializeToString(), command, call.deadline, answer, received_at=call.received_at)
        part.is_shared, part.waits_until = True, call.waits_until
        self._parts[group] = part

    def _take(self, group: int, has_first_key: bool, reply: Reply) -> None:
        if self._parts.pop(group, None) is None:  # it was given up
            return
        if reply.HasField("error") or reply.range.more:
            return self._give_up()
        if not has_first_key:
            reply.range.ClearField("header")
            reply.range.read_revision = 0
        data = reply.SerializeToString()
        self._room -= len(data)
        if self._room < 0:
            return self._give_up()
        self._whole.MergeFromString(data)
        if not self._parts:
            self._whole.range.count = self._call.size
            self._end(self._whole)
        elif self._timer is None:
            now = self._clock.now()
            patience_s = min(PATIENCE_S, PATIENCE_SHARE * (self._call.deadline - now))
            self._timer = self._clock.call_at(now + patience_s, self._give_up)

    def _give_up(self) -> None:
        parts, self._parts = self._parts, {}
        for part in parts.values():
            part.respond(errors.cancelled())
        self._call.is_shared = True  # its keys are counted when they come again
        self._end(
            errors.invalid(
                "the shards of these keys cannot all respond immediately: send a separate request for each shard"
            )
        )

    def _end(self, reply: Reply) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._call.respond(reply)
