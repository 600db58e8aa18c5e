"""The upgrade of a cluster: when its groups get a higher feature level, and what they wait for.

1. A leader raises its group to the highest level that all nodes know, while every one of them is connected and says so.
2. It does so at once where the cluster was formed by nodes that knew the level, or where somebody asked for it
   (`ostraka upgrade --finish`); else when all have known it for `upgrade.finish_after_ms`.
3. A raise is final: no release that does not know the level takes part from then on.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from functools import partial
from math import inf

from ostraka.clock import Clock
from ostraka_server.config import Config
from ostraka_server.logging_setup import fields
from ostraka_server.peers.connections import Peers
from ostraka_server.peers.member_levels import Known, MemberLevels
from ostraka_server.shard.group import Group

LOOK_S = 1.0
"""A leader looks this often whether it can raise its group."""

POLL_S = 0.05
"""Who asked for a raise looks this often whether it is done."""

log = logging.getLogger("ostraka.upgrade")


class Upgrade:
    """One node's part in it."""

    def __init__(self, config: Config, levels: MemberLevels, peers: Peers, clock: Clock) -> None:
        self._nodes = tuple(member.node for member in config.members)
        self._own = config.node
        self._finish_after_s = config.upgrade.finish_after_ms / 1000 or inf
        self._levels = levels
        self._peers = peers
        self._clock = clock
        self._groups: Mapping[int, Group] = {}

    async def run(self, groups: Mapping[int, Group]) -> None:
        """Raise the groups that this node leads, for ever."""
        self._groups = groups
        while True:
            for group in groups.values():
                self._levels.notice(group.machine.level)
                self._look(group)
            await self._clock.sleep(LOOK_S)

    def follow(self, group: Group) -> None:
        """Look also whenever its leader changes."""
        group.listeners.append(partial(self._look, group))

    async def finish(self, deadline: float) -> bool:
        """Have every group raised to `goal`, for which nothing is `missing`; whether they were by the deadline."""
        goal = self.goal
        self._levels.asked = max(goal, self._levels.asked)
        self._peers.say_hello()  # which tells the leaders
        while not self._groups or any(group.machine.level < goal for group in self._groups.values()):
            if self._clock.now() >= deadline:
                return False
            await self._clock.sleep(POLL_S)
        return True

    @property
    def goal(self) -> int:
        """The highest level that a node knows, as far as this one has heard."""
        return max(known.level for known in self._known)

    @property
    def missing(self) -> Sequence[str]:
        """Which nodes keep the groups from the goal, and why."""
        obstacles = ((node, self._obstacle(node, known)) for node, known in zip(self._nodes, self._known, strict=True))
        return [f"{node} {obstacle}" for node, obstacle in obstacles if obstacle]

    def waits_for(self, group: Group) -> Sequence[str]:
        """What keeps the group from the goal; nothing where it is there."""
        if group.machine.level >= self.goal:
            return ()
        if missing := self.missing:
            return missing
        left = self._due_at - self._clock.now()
        return ["`ostraka upgrade --finish`" + ("" if left == inf else f", or {max(0.0, left):.0f} s")]

    @property
    def _known(self) -> Sequence[Known]:
        """Of each node; level 0 where it was not heard yet."""
        return [self._levels.known.get(node, Known(0, 0.0)) for node in self._nodes]

    @property
    def _due_at(self) -> float:
        """When the groups are raised without being asked to, if all nodes know the same."""
        return max(known.since for known in self._known) + self._finish_after_s

    def _obstacle(self, node: str, known: Known) -> str:
        if 0 < known.level < self.goal:
            return f"supports only feature levels up to {known.level}"
        return "" if node == self._own or self._peers.hears(node) else "is not connected"

    def _look(self, group: Group) -> None:
        """Raise the group if this node leads it and it is time."""
        level = min(known.level for known in self._known)
        if level <= group.machine.level or not group.replica.serving:
            return
        if level > max(self._levels.formed_with, self._levels.asked) and self._clock.now() < self._due_at:
            return
        if all(node == self._own or self._peers.hears(node) for node in self._nodes) and group.own.raise_level(level):
            log.info("raising the feature level", extra=fields(group=group.id, to=level))
