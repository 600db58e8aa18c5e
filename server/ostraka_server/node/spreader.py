"""Spreading leaders: a node that leads clearly more shards than another has that one lead one of its own.

Each node decides for itself, from what its replicas know. So that a node which cannot lead for long does not take every
shard down in turn, a shard is handed over once in a while only. The one that was led here for longest goes first: a
newer one may have been put here by hand.

The other node is asked first. It declines while it would refuse writes, and after a shard was taken from it by hand.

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
from ostraka_server.replication.group import Group
from ostraka_server.replication.handover import transfer

LOOK_S = 1.0
"""One shard at a time is handed over, and at most this often."""

REST_S = 60.0
"""A shard that was handed over stays for as long."""

DRAINED_S = 3600.0
"""A node declines shards for so long after one was taken from it by hand."""

DECLINED_S = 10.0
"""A node that has declined, or not answered, is asked again so much later."""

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
        self._drained_at = -inf
        self._refuses_writes: Callable[[], bool] = lambda: False

    @property
    def declines_shards(self) -> bool:
        """Whether other nodes are to hand this one none of their own accord."""
        return self._refuses_writes() or self._clock.now() < self._drained_at + DRAINED_S

    def drain(self) -> None:
        """A shard was taken from this node by hand."""
        self._drained_at = self._clock.now()

    async def run(self, groups: Mapping[int, Group], refuses_writes: Callable[[], bool]) -> None:
        """Hand over what is to be, for ever."""
        self._refuses_writes = refuses_writes
        while True:
            due = self._clock.now() + LOOK_S
            await self._clock.sleep(LOOK_S)
            if (late_s := self._clock.now() - due) > self._election_timeout_s / 2:
                self._was_late(late_s, groups.values())
                continue
            self._late_looks, self._tolerated = 0, LATE_LOOKS
            shards = [group for number, group in groups.items() if number != SYSTEM_GROUP]
            self._led_since = {group: self._led_since.get(group, due) for group in shards if group.leads}
            if (move := self._choose(shards)) is not None:
                await self._offer(*move)

    async def _offer(self, group: Group, target: int) -> None:
        node = group.members[target]
        if await self._takes_shards(node):
            self._moved[group.id] = now = self._clock.now()
            await transfer(group, target, self._clock, now + 2 * self._election_timeout_s)
        else:
            self._declined[node] = self._clock.now()

    async def _takes_shards(self, node: str) -> bool:
        try:
            status = await STATUS.call(self._transport, self._addresses[node], StatusRequest(), LOOK_S)
        except TransportError:
            return False
        return not status.declines_shards

    def _was_late(self, late_s: float, groups: Iterable[Group]) -> None:
        led = [lead for group in groups if (lead := group.replica.leadership) and group.replica.others]
        self._late_looks += 1
        if led and self._late_looks >= self._tolerated:
            self._tolerated = 2 * self._late_looks
            what = "this node is too slow to lead, and has others take over: see whether it lacks processor time"
            log.warning(what, extra=fields(behind_ms=round(1000 * late_s), groups=len(led)))
            for lead in led:
                lead.give_way()

    def _choose(self, shards: list[Group]) -> tuple[Group, int] | None:
        """A shard that is led here, and the replica that is to lead it."""
        led = Counter(group.leader_node for group in shards)
        now = self._clock.now()
        declined = {node for node, at in self._declined.items() if now < at + DECLINED_S}
        for group in sorted(self._led_since, key=self._led_since.__getitem__):
            lead = group.replica.leadership
            if lead is None or not lead.serving or now < self._moved.get(group.id, -inf) + REST_S:
                continue
            willing = [other for other in group.replica.others if group.members[other] not in declined]
            fit = [other for other in willing if lead.is_prompt(other, now)]
            target = min(fit, key=lambda other: led[group.members[other]], default=None)
            if target is not None and led[group.members[target]] + 2 <= led[group.leader_node]:
                return group, target
        return None
