"""Explains why a node is not ready. DESIGN.md states the rules and the reasons for them."""

from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import NamedTuple

from ostraka._protocol.health.reports import groups_named, without_remedy
from ostraka._util.clock import Clock
from ostraka_server.replica.shard.group import Group
from ostraka_server.replica.shard.status import why_not_ready
from ostraka_server.routing.gateway.gateway import Gateway
from ostraka_server.routing.gateway.local import LocalReplicas, published_shards
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP, SYSTEM_SHARD
from ostraka_server.rules.membership.directory import State
from ostraka_server.rules.membership.roster import Roster

ELECTION_S = 2.0
"""How long the election that follows a change of leader or voters may take before it makes the voters unready."""

_NO_REPLICA = "this node is a voter, but has not created its replica yet"

REASONS_MAX = 6
"""The number of reasons that a status report lists. Each shard can have its own."""


class Reason(NamedTuple):
    """A reason why a node is not ready. `str` returns its line in /readyz."""

    text: str
    shard: int | None = None
    """The shard that it applies to, or None for the whole node."""

    def __str__(self) -> str:
        return self.text if self.shard is None else f"shard {self.shard}: {self.text}"


def summarize(reasons: Iterable[Reason]) -> list[str]:
    """Return the reasons for a status report. Those of the whole node come first, because they cause the others."""
    lines = []
    shards_by_text: dict[str, list[int]] = {}
    for reason in reasons:
        if reason.shard is None:
            lines.append(without_remedy(reason.text))
        else:
            shards_by_text.setdefault(reason.text, []).append(reason.shard)
    lines += (f"{groups_named(shards)}: {text}" for text, shards in shards_by_text.items())

    if len(lines) > REASONS_MAX:
        lines[REASONS_MAX - 1 :] = [f"{len(lines) - REASONS_MAX + 1} more reasons"]
    return lines


class Elections:
    """Tracks the groups whose voters have changed, or whose working leader was lost, within the last `ELECTION_S`.

    Every leader transfer and every move includes an election. It usually takes milliseconds, and is not a problem.
    """

    def __init__(self, local: LocalReplicas, clock: Clock) -> None:
        self._local = local
        self._clock = clock
        self._epochs: dict[int, int] = {}
        """The highest epoch that has been seen of each group."""
        self._working: set[int] = set()
        """The groups whose replicas were ready at their last update. Repeated elections are tolerated only once."""
        self._began_at: dict[int, float] = {}
        """When the last tolerated election of each group began."""
        local.table.subscribe(self._update)
        for group in (SYSTEM_GROUP, *(shard.group for shard in local.table.layout.shards)):
            self._update(group)

    def tolerates(self, group: Group) -> bool:
        """Return whether the group's election has begun recently."""
        if not group.has_state:
            return False
        if group.has_changed and group.id in self._working:
            # The election is just beginning. The routing table, which triggers `_update`, learns of it after a sync.
            return True
        began_at = self._began_at.get(group.id, -inf)
        return self._clock.now() < began_at + ELECTION_S

    def _update(self, number: int) -> None:
        descriptor = self._local.table.descriptor(number)
        if descriptor is None:
            return

        group = self._local.groups.get(number)
        works = group is not None and why_not_ready(group) is None
        epoch = self._epochs.get(number, descriptor.epoch)
        has_stopped_working = number in self._working and not works
        if descriptor.epoch > epoch or has_stopped_working:
            self._began_at[number] = self._clock.now()

        self._epochs[number] = max(epoch, descriptor.epoch)
        if works:
            self._working.add(number)
        else:
            self._working.discard(number)


def node_problems(gateway: Gateway, problems: Callable[[], Sequence[str]]) -> list[str]:
    """Return the reasons why the node is not ready, or none if it is. `problems` is `NodeStatus.problems`."""
    return list(problems()) if gateway.rejection is None else [gateway.rejection.error.message]


def replacement_problems(roster: Roster) -> list[str]:
    """Return one problem for each node that this node is still replacing.

    Operators and Kubernetes stop a node when all others are ready. While a dead node votes in place of this one, that
    would cost a quorum.
    """
    leaving = (node for node in roster.directory.in_state(State.LEAVING) if node.successor == roster.own.id)
    names = (f"the former {node.name}" if node.name == roster.own.name else node.name for node in leaving)
    return [f"this node is still taking over the votes of {name}: see `ostraka node list`" for name in names]


def votes_in(local: LocalReplicas, node: str, number: int) -> bool:
    """Return whether this node, whose name is `node`, votes in the latest known epoch of a group.

    The local replica is not sufficient: a new one knows only the founders, and an outdated one may have moved away.
    """
    group = local.groups.get(number)
    descriptor = local.table.descriptor(number)
    if group is not None and (descriptor is None or descriptor.epoch <= group.replica.configuration.epoch):
        return group.replica.is_voter
    return descriptor is not None and node in descriptor.replicas


def replica_problems(local: LocalReplicas, node: str, elections: Elections | None = None) -> list[Reason]:
    """Return one problem for each group in which this node's vote is missing, or which it cannot serve as a voter.

    Learners do not count, except that every node needs the state of the system group. Neither do the groups
    that `elections` tolerates.
    """

    def why(group: Group) -> str | None:
        return None if elections is not None and elections.tolerates(group) else why_not_ready(group)

    table = local.table
    system = local.groups[SYSTEM_GROUP]
    reasons: dict[int, str | None] = {}
    if not system.has_state or votes_in(local, node, SYSTEM_GROUP):
        reasons[SYSTEM_SHARD] = why(system)

    for shard in table.layout.shards:
        if votes_in(local, node, shard.group):
            group = local.groups.get(shard.group)
            reasons[shard.shard] = _NO_REPLICA if group is None else why(group)

    # A new shard that the routing table lacks has the voters of its parent.
    for shard in published_shards(system):
        if table.descriptor(shard.group) is None:
            parent = table.layout.shard_of(shard.start)
            if votes_in(local, node, parent.group):
                reasons[shard.shard] = _NO_REPLICA
    return [Reason(reason, shard) for shard, reason in sorted(reasons.items()) if reason]


def routing_problems(local: LocalReplicas, node: str) -> list[Reason]:
    """Return one problem for each shard of other nodes to which this node cannot forward requests."""
    table = local.table
    known = (*published_shards(local.groups[SYSTEM_GROUP]), *table.layout.shards)
    shards = {shard.shard: shard.group for shard in known}
    return [
        Reason("no leader is known here", shard)
        for shard, group in sorted(shards.items())
        if table.leader_of(group) is None and not votes_in(local, node, group)
    ]
