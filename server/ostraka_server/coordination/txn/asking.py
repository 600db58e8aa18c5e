"""Requests that a node makes of its own accord, of whichever node leads the shard that they are about."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, TypeVar

from google.protobuf.message import DecodeError, Message

from ostraka.clock import Clock
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.calls import errors
from ostraka_server.calls.call import BETWEEN_NODES, Call
from ostraka_server.driver.errands import Errand, ErrandDone, ErrandMessage
from ostraka_server.gateway.router import Router
from ostraka_server.machine import reach
from ostraka_server.shard.group import Group
from ostraka_server.values import ReplicaId

PATIENCE_S = 2.0
"""An errand without an answer is given up then: it may have been lost."""

LOOK_S = 0.1
"""Or once another leader is known, which is looked at so often."""

PAUSE_S = 0.05
"""Where nobody is known to lead, that is looked at so often."""

Tell = Callable[[Group, ReplicaId, ErrandMessage], None]
"""Sends to another replica of a group, at once."""


M = TypeVar("M", bound=Message)


def _decoded(kind: type[M], data: bytes) -> M:
    """An empty one of what is none: then it asks for nothing, and answers nothing."""
    try:
        return kind.FromString(data)
    except DecodeError:
        return kind()


def _end(answered: asyncio.Future[Reply], reply: Reply) -> None:
    """Unless whoever asked is gone."""
    if not answered.done():
        answered.set_result(reply)


class _Waiting(NamedTuple):
    answered: asyncio.Future[Reply]
    group: Group
    leader: ReplicaId
    until: float


class Asking:
    """One node's."""

    def __init__(
        self, begin: Callable[[Call], None], router: Router, tell: Tell, first_nonce: int, clock: Clock
    ) -> None:
        """`begin` has a call carried out, wherever that is. `first_nonce`: drawn at random, so that no answer to an
        earlier life of this node is taken for one to this."""
        self.begin = begin
        self._router = router
        self._tell = tell
        self._nonce = first_nonce
        self._clock = clock
        self._waiting: dict[int, _Waiting] = {}
        self._looks = False

    async def ask(self, kind: str, request: Any, deadline: float, of: Command | None = None) -> Reply:
        """Send a request and return its reply, by the deadline at the latest.

        `of` is the client's write that this request carries out. If the caller is cancelled, a request that is still
        queued on this node is never proposed.
        """
        command = Command(**{kind: request})
        if of is not None:
            command.client, command.sequence, command.answered_below = of.client, of.sequence, of.answered_below
        is_part = kind in BETWEEN_NODES
        group = await self._led(kind, request, deadline) if is_part else None
        if isinstance(group, Reply):
            return group
        answered: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        data, leader = command.SerializeToString(), None if group is None else group.replica.leader
        if group is not None and leader is not None and not group.leads:
            self._send(group, leader, data, deadline, answered)
            return await answered
        call = Call(data, command, deadline, partial(_end, answered), received_at=self._clock.now(), forwarded=is_part)
        self.begin(call)
        try:
            return await answered
        except asyncio.CancelledError:
            call.respond(errors.cancelled())
            raise

    async def _led(self, kind: str, request: Any, deadline: float) -> Group | Reply:
        """The group that has all that a part is about, once a leader is known; or why there is none."""
        while (group := self._group_of(kind, request)) is not None and group.replica.leader is None:
            if self._clock.now() + PAUSE_S > deadline:
                return errors.no_leader(group.shard)
            await self._clock.sleep(PAUSE_S)
        return group or errors.wrong_shard("a shard was split during the request: try again")

    def hear(self, group: Group, sender: ReplicaId, message: ErrandMessage) -> None:
        """Another node asks, or answers."""
        if isinstance(message, ErrandDone):
            waiting = self._waiting.pop(message.nonce, None)
            if waiting is not None:
                _end(waiting.answered, _decoded(Reply, message.reply))
            return

        def answer(reply: Reply) -> None:
            self._tell(group, sender, ErrandDone(message.nonce, reply.SerializeToString()))

        command, now = _decoded(Command, message.command), self._clock.now()
        deadline = now + message.timeout_ms / 1000
        if command.WhichOneof("request") not in BETWEEN_NODES:
            return answer(errors.invalid("an internal RPC can carry only a step of a cross-shard transaction"))
        self.begin(Call(message.command, command, deadline, answer, received_at=now, forwarded=True))

    def _group_of(self, kind: str, request: Any) -> Group | None:
        """None where that is in several shards by now."""
        about = reach(kind, request)
        shards = () if about is None else self._router.layout.within(*about)
        return self._router.groups.get(shards[0].group) if len(shards) == 1 else None

    def _send(
        self, group: Group, leader: ReplicaId, data: bytes, deadline: float, answered: asyncio.Future[Reply]
    ) -> None:
        self._nonce += 1
        until = min(deadline, self._clock.now() + PATIENCE_S)
        self._waiting[self._nonce] = _Waiting(answered, group, leader, until)
        timeout_ms = max(1, int(1000 * (until - self._clock.now())))
        self._tell(group, leader, Errand(self._nonce, data, timeout_ms))
        self._look_later()

    def _look_later(self) -> None:
        if not self._looks and self._waiting:
            self._looks = True
            self._clock.call_at(self._clock.now() + LOOK_S, self._look)

    def _look(self) -> None:
        """Give up what will hardly be answered any more."""
        self._looks = False
        for nonce, (answered, group, leader, until) in list(self._waiting.items()):
            if self._clock.now() >= until + LOOK_S or group.replica.leader != leader:
                del self._waiting[nonce]
                _end(answered, errors.outcome_unknown(group.shard))
        self._look_later()
