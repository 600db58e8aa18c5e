"""Balances shard leaders across nodes, and moves leaders away from a node that is drained, full or too slow.

Each node decides only about the groups that it leads. DESIGN.md lists the rules.
"""

from __future__ import annotations

import logging
from collections import Counter
from math import inf
from typing import NamedTuple

from ostraka.clock import Clock
from ostraka.transport import STATUS, Transport, TransportError
from ostraka.v1.cluster_pb2 import StatusRequest
from ostraka_server.gateway.routing import SYSTEM_GROUP
from ostraka_server.hosting.replicas import Replicas
from ostraka_server.logging_setup import fields
from ostraka_server.membership.directory import State
from ostraka_server.membership.notices import NoticeBoard
from ostraka_server.membership.roster import Roster
from ostraka_server.shard.group import Group
from ostraka_server.shard.transfer import transfer

CHECK_INTERVAL_S = 1.0
"""The time between two checks of the leader balance. Each check transfers at most one leadership, unless the
node is drained."""

COOLDOWN_S = 60.0
"""A node transfers the same shard at most once in this time. It also declines shards for this long after an operator
has transferred one away from it."""

DRAINED_S = 3600.0
"""How long a node declines leaderships after an operator has transferred away its last one, unless it leads again."""

DECLINED_S = 10.0
"""The time before a node that has declined a shard's leadership, or has failed to take over, is offered another."""

LATE_CHECKS = 2
"""A node is too slow to lead if this many consecutive periodic checks start more than half an election timeout late."""

SLOW_S = 60.0
SLOW_MAX_S = 3600.0
"""How long a node that was too slow takes no leaderships. The time doubles if the node is too slow again soon after."""


class _Decline(NamedTuple):
    """The reason why a node did not take over a shard's leadership."""

    why: str
    is_expected: bool = False
    """Whether this also happens in a healthy cluster, so that it deserves no warning."""


log = logging.getLogger("ostraka.node")


class LeaderBalancer:
    """Transfers the leaderships of this node to other nodes."""

    def __init__(
        self,
        replicas: Replicas,
        transport: Transport,
        roster: Roster,
        board: NoticeBoard,
        clock: Clock,
        election_timeout_s: float,
    ) -> None:
        """Create the balancer that transfers shard leaderships from this node to others.

        `transport` carries RPCs to the other nodes.
        """
        self._replicas = replicas
        self._table = replicas.local.table
        self._transport = transport
        self._roster = roster
        self._board = board
        self._clock = clock
        self._election_timeout_s = election_timeout_s
        self._late_checks = 0
        self._late_checks_tolerated = LATE_CHECKS
        self._slow_s = SLOW_S
        self._slow_until = -inf
        self._transferred_at: dict[int, float] = {}
        self._led_since: dict[Group, float] = {}
        self._declined_at: dict[str, float] = {}
        self._warned_about = set[str]()
        self._drained_at = -inf
        self._is_fully_drained = False

    @property
    def declines_shards(self) -> bool:
        """Whether other nodes must not transfer leadership to this node automatically."""
        until = self._drained_at + (DRAINED_S if self._is_fully_drained else COOLDOWN_S)
        return self._must_leave or self._clock.now() < until

    @property
    def _is_drained(self) -> bool:
        own = self._roster.directory.node(self._roster.own.id)
        return own is not None and own.is_drained

    @property
    def _must_leave(self) -> bool:
        return self._is_drained or self._replicas.lacks_space()

    def drain(self) -> None:
        """Record that an operator has transferred a shard's leadership away from this node."""
        self._drained_at, self._is_fully_drained = self._clock.now(), True

    async def run(self) -> None:
        """Balance leaders until cancelled."""
        groups = self._replicas.groups
        while True:
            due = self._clock.now() + CHECK_INTERVAL_S
            await self._clock.sleep(CHECK_INTERVAL_S)
            if (late_s := self._clock.now() - due) > self._election_timeout_s / 2:
                self._handle_late_check(late_s)
                continue
            self._late_checks, self._late_checks_tolerated = 0, LATE_CHECKS
            self._board.is_slow = self._clock.now() < self._slow_until
            shards = [group for number, group in groups.items() if number != SYSTEM_GROUP]
            self._led_since = {group: self._led_since.get(group, due) for group in shards if group.leads}
            self._is_fully_drained = self._is_fully_drained and not self._led_since
            may_move = self._must_leave or not self._table.has_one_shard
            if self._is_drained:
                await self._evacuate(groups[SYSTEM_GROUP])
            elif may_move and (move := self._choose(groups[SYSTEM_GROUP])) is not None:
                await self._offer(*move)

    async def _evacuate(self, system: Group) -> None:
        """Try to transfer each leadership of this node, one after the other."""
        for _ in range(len(self._led_since) + 1):
            if not self._is_drained or (move := self._choose(system)) is None:
                return
            await self._offer(*move)

    async def _offer(self, group: Group, target: int) -> None:
        node = group.voters[target]
        decline = await self._reason_to_decline(node)
        if not group.leads or target not in group.voters:  # The group has moved in the meantime.
            return
        if decline is None:
            self._transferred_at[group.id] = now = self._clock.now()
            failure = await transfer(group, target, self._clock, now + 2 * self._election_timeout_s)
            decline = None if failure is None else _Decline(failure.value)
        if decline is None:
            self._declined_at.pop(node, None)
            self._warned_about.discard(node)
            return
        if not decline.is_expected and node not in self._warned_about:
            self._warned_about.add(node)
            log.warning(
                "cannot transfer a shard's leadership to another node", extra=fields(node=node, why=decline.why)
            )
        self._declined_at[node] = self._clock.now()

    async def _reason_to_decline(self, node: str) -> _Decline | None:
        """Request the node's status, and return why it must not lead another shard now, or None."""
        address = self._roster.client_addresses[node]
        try:
            status = await STATUS.call(self._transport, address, StatusRequest(), CHECK_INTERVAL_S)
        except TransportError as failed:
            return _Decline(f"the status request failed: {failed}")
        if status.declines_shards:
            return _Decline(
                "it is drained, its disk is full, or an operator recently transferred leadership away from it"
            )
        return None if status.ready or self._must_leave else _Decline("it is not ready", is_expected=True)

    def _handle_late_check(self, late_s: float) -> None:
        """Report that this node is slow. If it stays slow, yield its leaderships to the nodes that are not."""
        self._late_checks += 1
        self._board.is_slow = True  # The others must know this before they decide, in case all nodes are slow.
        self._board.on_news()
        if self._late_checks >= LATE_CHECKS:
            self._stay_slow()

        # The attempts back off, because a node of a release before 0.5 does not report that it is slow.
        if self._late_checks >= self._late_checks_tolerated and (yielded := self._yield_leaderships()):
            self._late_checks_tolerated = 2 * self._late_checks
            what = "this node is too slow to lead and is giving up leadership: check whether it has enough CPU"
            log.warning(what, extra=fields(behind_ms=round(1000 * late_s), groups=yielded))

    def _stay_slow(self) -> None:
        """Take no leaderships for a while. This node will seem fast without its load, and the next leader slow."""
        now = self._clock.now()
        if now >= self._slow_until:
            is_relapse = now < self._slow_until + SLOW_MAX_S
            self._slow_s = min(2 * self._slow_s, SLOW_MAX_S) if is_relapse else SLOW_S
        self._slow_until = now + self._slow_s

    def _yield_leaderships(self) -> int:
        """Ask other nodes to take over the groups that this node leads, and return the number of those groups."""
        faster = [node for node in self._roster.directory.in_state(State.ACTIVE) if not self._is_slow(node.id)]
        yielded = 0
        for number, group in self._replicas.groups.items():
            if (leadership := group.replica.leadership) is not None:
                yielded += leadership.yield_leadership([node.replica_in(number) for node in faster])
        return yielded

    def _is_slow(self, node: int) -> bool:
        return (notices := self._board.of_node(node)) is not None and notices.is_slow

    def _has_diverged(self, node: int, group: int) -> bool:
        return (notice := self._board.of_replica(node, group)) is not None and notice.diverged

    def _choose(self, system: Group) -> tuple[Group, int] | None:
        """Return a group that this node leads and the replica that should lead it instead, or None."""
        led = Counter(self._table.leader_of(shard.group) for shard in self._table.layout.shards)
        now = self._clock.now()
        declined = {node for node, at in self._declined_at.items() if now < at + DECLINED_S}
        directory = self._roster.directory
        must_leave = self._must_leave
        active = [node for node in directory.in_state(State.ACTIVE) if not node.is_drained]
        if not must_leave:
            active = [node for node in active if not self._is_slow(node.id)]
        if directory.paused and not must_leave:
            return None
        moving = {move.group for _, notices in self._board.current() for move in notices.moves}
        own = sorted(self._led_since, key=self._led_since.__getitem__)
        for group in [*own, system] if must_leave else own:
            lead = group.replica.leadership
            if lead is None or not lead.serving:
                continue

            # Only this node keeps the log for a replica that is catching up.
            is_copied = group.id in moving or any(
                lead.is_behind(other) and lead.reaches(other, now) for other in group.replica.others
            )
            is_cooling_down = now < self._transferred_at.get(group.id, -inf) + COOLDOWN_S
            if (is_copied or is_cooling_down) and not must_leave:
                continue

            sound = (node for node in active if not self._has_diverged(node.id, group.id))
            eligible = {node.replica_in(group.id) for node in sound if node.name not in declined}
            willing = [other for other in group.replica.others if other in eligible]
            responsive = [other for other in willing if lead.is_responsive(other, now) and not lead.is_behind(other)]
            target = min(responsive, key=lambda other: led[group.voters[other]], default=None)
            if target is not None and (must_leave or led[group.voters[target]] + 2 <= led[group.leader_node]):
                return group, target
        return None
