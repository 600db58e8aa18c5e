"""Spreading leaders: a node that leads clearly more shards than another has that one lead one of its own.

Each node decides for itself, from what its replicas know. So that a node which cannot lead for long does not take every
shard down in turn, a shard is handed over once in a while only. The one that was led here for longest goes first: a
newer one may have been put here by hand.

The other node is asked first. It declines while it lacks disk space, and after a shard was taken from it by hand.
A node that lacks space offers all that it leads, however it came by it. With one shard nothing is offered.

A node that is far behind with its work has others lead all of its groups. No election would do that: its heartbeats are
late, but none is missing. Where that does not help, as when all nodes are behind, it does so ever less often.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from math import inf

from ostraka.clock import Clock
from ostraka.transport import STATUS, Transport, TransportError
from ostraka.v1.cluster_pb2 import StatusRequest
from ostraka_server.gateway.layout import SYSTEM_GROUP
from ostraka_server.logging_setup import fields
from ostraka_server.shard.group import Group
from ostraka_server.shard.transfer import transfer

LOOK_S = 1.0
"""One shard at a time is handed over, and at most this often."""

REST_S = 60.0
"""A shard that was handed over stays for as long, and a node declines others after one was taken from it by hand."""

DRAINED_S = 3600.0
"""For so long where that was its last one, unless it leads one again."""

DECLINED_S = 10.0
"""A node that has declined, or not taken over, is asked again so much later."""

LATE_LOOKS = 2
"""A node is behind once so many looks in a row came half an election timeout late."""

log = logging.getLogger("ostraka.node")


class Spreader:
    """One node's."""

    def __init__(
        self, transport: Transport, addresses: Mapping[str, str], clock: Clock, election_timeout_s: float
    ) -> None:
        """`addresses`: where clients reach each node."""
        self._transport = transport
        self._addresses = addresses
        self._clock = clock
        self._election_timeout_s = election_timeout_s
        self._late_looks = 0
        self._tolerated = LATE_LOOKS
        self._moved: dict[int, float] = {}
        """When this node handed over which group."""
        self._led_since: dict[Group, float] = {}
        self._declined: dict[str, float] = {}
        """When each other node did."""
        self._taken_at = -inf
        self._is_drained = False
        self._lacks_space: Callable[[], bool] = lambda: False

    @property
    def declines_shards(self) -> bool:
        """Whether other nodes are to hand this one none of their own accord."""
        until = self._taken_at + (DRAINED_S if self._is_drained else REST_S)
        return self._lacks_space() or self._clock.now() < until

    def drain(self) -> None:
        """A shard was taken from this node by hand."""
        self._taken_at, self._is_drained = self._clock.now(), True

    async def run(self, groups: Mapping[int, Group], lacks_space: Callable[[], bool]) -> None:
        """Hand over what is to be, for ever."""
        self._lacks_space = lacks_space
        while True:
            due = self._clock.now() + LOOK_S
            await self._clock.sleep(LOOK_S)
            if (late_s := self._clock.now() - due) > self._election_timeout_s / 2:
                self._was_late(late_s, groups.values())
                continue
            self._late_looks, self._tolerated = 0, LATE_LOOKS
            shards = [group for number, group in groups.items() if number != SYSTEM_GROUP]
            self._led_since = {group: self._led_since.get(group, due) for group in shards if group.leads}
            self._is_drained = self._is_drained and not self._led_since
            if len(shards) > 1 and (move := self._choose(shards, groups[SYSTEM_GROUP])) is not None:
                await self._offer(*move)

    async def _offer(self, group: Group, target: int) -> None:
        node = group.members[target]
        why = await self._declines(node)
        if why is None:
            self._moved[group.id] = now = self._clock.now()
            failure = await transfer(group, target, self._clock, now + 2 * self._election_timeout_s)
            why = None if failure is None else failure.value
        if why is None:
            self._declined.pop(node, None)
            return
        if node not in self._declined:
            log.warning("cannot transfer a shard's leadership to another node", extra=fields(node=node, why=why))
        self._declined[node] = self._clock.now()

    async def _declines(self, node: str) -> str | None:
        """Why it is to get no shard now."""
        try:
            status = await STATUS.call(self._transport, self._addresses[node], StatusRequest(), LOOK_S)
        except TransportError as failed:
            return f"the status request to its client address {self._addresses[node]} failed: {failed}"
        if status.declines_shards:
            return "its disk is full, or an operator recently transferred leadership away from it"
        return None

    def _was_late(self, late_s: float, groups: Iterable[Group]) -> None:
        led = [lead for group in groups if (lead := group.replica.leadership) and group.replica.others]
        self._late_looks += 1
        if led and self._late_looks >= self._tolerated:
            self._tolerated = 2 * self._late_looks
            what = "this node is too slow to lead and is giving up leadership: check whether it has enough CPU"
            log.warning(what, extra=fields(behind_ms=round(1000 * late_s), groups=len(led)))
            for lead in led:
                lead.give_way()

    def _choose(self, shards: list[Group], system: Group) -> tuple[Group, int] | None:
        """A group that is led here, and the replica that is to lead it."""
        led = Counter(group.leader_node for group in shards)
        now = self._clock.now()
        declined = {node for node, at in self._declined.items() if now < at + DECLINED_S}
        is_full, own = self._lacks_space(), sorted(self._led_since, key=self._led_since.__getitem__)
        for group in [*own, system] if is_full else own:
            lead = group.replica.leadership
            if lead is None or not lead.serving or (now < self._moved.get(group.id, -inf) + REST_S and not is_full):
                continue
            willing = [other for other in group.replica.others if group.members[other] not in declined]
            fit = [other for other in willing if lead.is_prompt(other, now)]
            target = min(fit, key=lambda other: led[group.members[other]], default=None)
            if target is not None and (is_full or led[group.members[target]] + 2 <= led[group.leader_node]):
                return group, target
        return None
