"""Decides when the groups that this node leads are raised to a higher feature level.

1. A leader raises its group to `MINIMUM` as soon as it serves, without waiting for any other node.
2. It raises the group further to the highest level that all admitted nodes support, and only while all of them are
   connected. There are three exceptions:
   - A node that an operator has excluded with `--without` is ignored while it is not connected.
   - A level that another group already has is adopted regardless of the nodes, because no downgrade is left.
   - The level with which the cluster was formed does not require the nodes to be connected.
3. The leader does so immediately if the cluster was formed by nodes that supported the level, if an operator has run
   `ostraka upgrade --finish`, or if another group already has the level. Otherwise it waits until all nodes have
   supported it for `upgrade.finish_after_ms`.
4. Raising the level is final. From then on, a release that does not support the level cannot take part.
5. A request that needs a level which its group lacks may be retried if the group is raised to that level without
   waiting, or if this node does not know the cluster's level. Otherwise it fails with `NotUpgraded`. Every check of a
   request's level gets its error from `rejection`.
"""

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from math import inf

from ostraka._protocol.releases import RELEASES, release_of_level
from ostraka._util.clock import Clock
from ostraka._util.waiting import until
from ostraka.v1.exchange_pb2 import Reply
from ostraka_server.base.config import Config
from ostraka_server.base.levels import HIGHEST, MINIMUM
from ostraka_server.base.logging_setup import fields
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.conditions import Condition
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.peers.admission.member_levels import MemberLevels, SupportedLevel
from ostraka_server.routing.peers.connections import Peers
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.wire.membership_pb2 import Notice

CHECK_INTERVAL_S = 1.0
"""How often a leader checks whether it can raise its group's feature level."""

POLL_S = 0.05
"""How often `finish` checks whether all groups have reached the new feature level."""

log = logging.getLogger("ostraka.upgrade")


class Upgrade:
    """Raises the feature level of the groups that this node leads, and reports what the upgrade is waiting for."""

    def __init__(
        self,
        config: Config,
        groups: Mapping[int, Group],
        levels: MemberLevels,
        peers: Peers,
        clock: Clock,
        *,
        roster: Roster,
        board: NoticeBoard,
    ) -> None:
        self._roster = roster
        self._board = board
        self._own = config.node
        finish_after_ms = config.upgrade.finish_after_ms
        self._finish_after_s = finish_after_ms / 1000 if finish_after_ms else inf
        self._levels = levels
        self._peers = peers
        self._clock = clock
        self._groups = groups

    async def run(self) -> None:
        """Check all groups periodically until cancelled."""
        while True:
            for group in self._groups.values():
                self._levels.raise_cluster_level(group.machine.level)
                self._raise_if_due(group)
            await self._clock.sleep(CHECK_INTERVAL_S)

    def follow(self, group: Group) -> None:
        """Also check whether the feature level of `group` can be raised whenever its leader changes."""
        group.listeners.append(partial(self._raise_if_due, group))

    async def finish(self, deadline: float, without: Collection[str] = ()) -> bool:
        """Request the highest feature level (`goal`) for all groups, and return whether they reached it in time.

        Call this only if no node prevents the upgrade, that is, if `obstacles_without(without)` is empty.
        """
        goal = self.goal
        self._levels.record_request(goal, without)
        self._peers.say_hello()  # The Hello carries the request to the leaders.
        return await until(self._clock, lambda: self.is_complete(goal), deadline, poll_s=POLL_S)

    def is_complete(self, level: int) -> bool:
        """Return whether this node's replicas, and all groups that it knows only from notices, have this level.

        A replica that is still being copied says nothing about its group's level.
        """
        remote: dict[int, int] = {}
        for _, notices in self._board.current():
            for notice in notices.replicas:
                remote[notice.group] = max(notice.feature_level, remote.get(notice.group, 0))
                for child in notice.children:  # A child shard without a notice has an unknown level.
                    remote.setdefault(child.group, 0)

        local = {number: group.machine.level for number, group in self._groups.items() if group.has_state}
        # A local replica with state overrides the notices. A group about which neither says anything has the level 0.
        levels = dict.fromkeys(self._groups, 0) | remote | local
        return all(reached >= level for reached in levels.values())

    @property
    def goal(self) -> int:
        """The highest feature level that any node has reported to support."""
        return max(known.level for known in self._supported_levels.values())

    @property
    def behind(self) -> Mapping[str, int]:
        """The nodes that are known not to support the highest feature level (`goal`), with their own levels."""
        goal = self.goal
        return {node: known.level for node, known in self._supported_levels.items() if 0 < known.level < goal}

    @property
    def is_decided(self) -> bool:
        """Whether all groups have the highest feature level (`goal`), or are raised to it without further action."""
        return max([self._decided_level, *(group.machine.level for group in self._groups.values())]) >= self.goal

    @property
    def is_automatic(self) -> bool:
        """Whether this node finishes an upgrade after `upgrade.finish_after_ms`."""
        return self._finish_after_s < inf

    @property
    def obstacles(self) -> Sequence[str]:
        """One sentence for each node that prevents the upgrade to the highest feature level (`goal`)."""
        return self.obstacles_without(())

    def obstacles_without(self, without: Collection[str]) -> Sequence[str]:
        """Return what prevents the upgrade if an operator also excludes these nodes, which must be down."""
        admitted = self._admitted
        obstacles = [
            f"{node} is not a node of the cluster ({', '.join(admitted)})" for node in without if node not in admitted
        ]
        obstacles += [f"{node} is running, so it cannot be excluded" for node in without if self._is_connected(node)]

        remaining = [node for node in self._awaited_nodes if node not in without or self._is_connected(node)]
        if without and 2 * len(remaining) <= len(admitted):
            obstacles.append(f"only {len(remaining)} of {len(admitted)} nodes would remain, which is not a majority")
        for node in remaining:
            obstacle = self._obstacle(node)
            if obstacle:
                obstacles.append(f"{node} {obstacle}")
        return obstacles

    def rejection(self, what: str, level: int) -> Reply:
        """Return the error for a request that needs a feature level that its group has not reached.

        The request may be retried if the groups are being raised to that level without any further action, or if this
        node may have missed the upgrade.
        """
        notices = [notice for _, posted in self._board.current() for notice in posted.replicas]
        reached = [notice.feature_level for notice in notices]
        reached += [group.machine.level for group in self._groups.values()]
        if max([self._decided_level, *reached]) >= level:
            obstacles = self.obstacles
            details = f" ({'; '.join(obstacles)})" if obstacles else ""
            return Condition.FORMING.reply(
                f"{what} is available since {RELEASES[level]}, and the upgrade is still being finished{details}: "
                "try again"
            )

        # A restarted node may have missed the upgrade, so its own level proves nothing. A leader's level does.
        # So does a node that does not support the level.
        if self._has_older_node(level) or self._has_current_leader(notices):
            return errors.needs_upgrade(what, level)
        return Condition.LOADING.reply(
            f"node {self._own} cannot offer {what} until a leader has confirmed the feature level: "
            "try again, or use another node"
        )

    def command_rejection(self, what: str, level: int) -> Reply:
        """Return `rejection` for a shard's command, unless a node prevents an upgrade from being completed.

        The SDK repeats some commands without the feature if they fail with `NotUpgraded`. Such a command worked before
        the upgrade, so it must not wait for a node that is down.
        """
        if self._levels.formed_with < level and self.obstacles:
            return errors.needs_upgrade(what, level)
        return self.rejection(what, level)

    def waits_for(self, group: Group) -> Sequence[str]:
        """Return what the group needs to reach the highest feature level (`goal`), or nothing if it has that level."""
        if group.machine.level >= self.goal or (not group.has_state and self.is_complete(self.goal)):
            return ()
        obstacles = self.obstacles
        if obstacles:
            return obstacles

        command = "`ostraka upgrade --finish`"
        left_s = self._due_at - self._clock.now()
        return [command if left_s == inf else f"{command}, or {max(0.0, left_s):.0f} s"]

    @property
    def _decided_level(self) -> int:
        """The level to which all groups are raised without delay. Once one group has a level, no downgrade is left."""
        return max(self._levels.formed_with, self._levels.requested_level, self._levels.cluster_level)

    @property
    def _admitted(self) -> list[str]:
        return list(self._roster.directory.occupants)

    @property
    def _awaited_nodes(self) -> list[str]:
        """The nodes that the upgrade waits for. An operator's exclusion applies only to the level then requested."""
        # A request for less than this release's highest level belongs to an earlier upgrade.
        without = self._levels.excluded_nodes if self._levels.requested_level >= HIGHEST else frozenset()
        others = (node for node in self._admitted if node != self._own)
        awaited = [node for node in others if node not in without or self._is_connected(node)]
        return sorted([self._own, *awaited])

    @property
    def _supported_levels(self) -> Mapping[str, SupportedLevel]:
        """The feature level that each awaited node supports, or 0 if the node has not reported one yet."""
        return {node: self._levels.known.get(node, SupportedLevel(level=0, since=0.0)) for node in self._awaited_nodes}

    @property
    def _due_at(self) -> float:
        """The time at which the upgrade is finished automatically, provided that all nodes support the same level."""
        return max(known.since for known in self._supported_levels.values()) + self._finish_after_s

    def _has_older_node(self, level: int) -> bool:
        """Return whether a node is known not to support this level."""
        return any(0 < known.level < level for known in self._supported_levels.values())

    def _has_current_leader(self, notices: Iterable[Notice]) -> bool:
        """Return whether this node knows the level of a leader that has applied the entries of earlier leaders."""
        is_local = any(group.replica.has_applied_barrier for group in self._groups.values())
        is_reported = any(notice.serving and notice.applied_slot >= notice.decided_through for notice in notices)
        return is_local or is_reported

    def _is_connected(self, node: str) -> bool:
        return node == self._own or self._peers.hears(node)

    def _obstacle(self, node: str) -> str:
        """Return why a node prevents the upgrade, as a phrase that follows its name, or ""."""
        known = self._levels.known.get(node)
        obstacles = []
        if known is not None and known.level < self.goal:
            obstacles.append(f"still runs {release_of_level(known.level)}")
        if not self._is_connected(node):
            obstacles.append(
                f"is not connected (if it is permanently down, use `ostraka upgrade --finish --without {node}`)"
            )
        return " and ".join(obstacles)

    def _raise_if_due(self, group: Group) -> None:
        """Raise the feature level of a group that this node leads, as far as all awaited nodes support it.

        Until `upgrade.finish_after_ms` has passed, it goes no higher than the level on which the cluster has decided.
        """
        if group.machine.level >= HIGHEST:
            return

        level = min(known.level for known in self._supported_levels.values())
        if self._clock.now() < self._due_at:
            level = min(level, self._decided_level)
        # A node that is down may return with an older release, but not one older than that which formed the cluster.
        if not all(map(self._is_connected, self._awaited_nodes)):
            level = min(level, self._levels.formed_with)
        # Once any group has a level, no node can be downgraded below it, so there is nothing to wait for.
        level = max(level, self._levels.cluster_level, MINIMUM)

        if level > group.machine.level and group.replica.serving and group.proposer.raise_level(level):
            log.info("raising the feature level", extra=fields(group=group.id, to=level))
