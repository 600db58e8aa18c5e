"""Plans all moves that lead from the current voters of the groups to the voters that they should have.

DESIGN.md lists the steps, and explains why they terminate.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from math import inf

from ostraka_server.membership.directory import NodeId, State
from ostraka_server.placement import explanations
from ostraka_server.placement.moves import PlannedMove, Reason
from ostraka_server.placement.view import SYSTEM_GROUP, GroupView, View

_Swap = tuple[GroupView, NodeId, NodeId]
"""A group, one of its voters, and the node that takes that voter's place."""


def plan(view: View, horizon: float = inf) -> list[PlannedMove]:
    """Return the running moves, then the remaining moves in their order, and then the blocked moves.

    Each move assumes that those before it are complete. Nothing moves until a node directory is stored. Balancing
    ends early once `horizon` moves are planned without a delay, which saves time if only the next moves matter.
    """
    return _Planner(view, horizon).plan() if view.directory.version else []


class _Planner:
    """Applies one move after the other to a model of the cluster, until no step applies."""

    def __init__(self, view: View, horizon: float) -> None:
        self._view = view
        self._horizon = horizon
        self._moves: list[PlannedMove] = []
        self._blocked: list[PlannedMove] = []
        self._active = {node.id for node in view.directory.in_state(State.ACTIVE)}
        self._zone = {node.id: node.contact.zone for node in view.directory.nodes}
        self._leader_zone = next(iter(view.directory.leader_zones), None)
        """The first preferred zone for leaders, in which each shard should keep a voter."""
        self._name = {node.id: node.name for node in view.directory.nodes}
        self._usable = {n for n in self._active if view.is_present(n) and not view.nodes[n].is_drained}
        """The nodes that can take a replica if they have the space."""
        self._voters = {number: group.voters for number, group in view.groups.items()}
        self._zones = {number: self._count_zones(voters) for number, voters in self._voters.items()}
        self._movable: defaultdict[NodeId, dict[str, set[int]]] = defaultdict(dict)
        """Caches the results of `_movable_to_zone`."""
        self._epochs = {number: group.epoch for number, group in view.groups.items()}
        self._shards: defaultdict[NodeId, set[int]] = defaultdict(set)
        self._spare = {node: view.spare_bytes(node) for node in view.nodes}
        for group in view.shards:
            for voter in group.voters:
                self._shards[voter].add(group.number)
            for node in group.replicas.keys() - group.voters:  # Such a copy is either deleted or becomes a voter.
                self._spare[node] += min(group.progress(node)[0], group.size_bytes)

    def plan(self) -> list[PlannedMove]:
        """Run all steps."""
        view = self._view
        for group in view.groups.values():
            self._continue_running(group)
        for group in sorted(view.groups.values(), key=lambda g: (g.number != SYSTEM_GROUP, view.count_live(g.voters))):
            self._restore(group)
        for group in view.groups.values():
            self._follow_request(group)
        if not view.suspension:
            healthy = {n: group for n, group in view.groups.items() if self._is_healthy(group)}
            unpinned = {n: group for n, group in healthy.items() if n not in view.requests}
            while self._diversify(unpinned.values()) | self._free_space(healthy) | self._balance(unpinned):
                pass
        return self._moves + self._blocked

    # Running moves

    def _continue_running(self, group: GroupView) -> None:
        """Keep a running move in the plan while it is safe and still serves its purpose."""
        view = self._view
        if (running := view.running.get(group.number)) is None or not view.has_quorum(group):
            return
        reason = Reason(running.reason)
        after = running.voters
        departing = group.voters - after
        joining = after - group.voters
        if not joining <= self._usable & view.live.keys():
            return
        if view.count_live(after) < min(view.count_live(group.voters), len(after)):
            return
        if group.number != SYSTEM_GROUP and not all(view.live[n].free_bytes > group.missing_bytes(n) for n in joining):
            return
        if len(after) != len(group.voters):
            wanted = view.wanted_voters(group)
            is_wanted = len(group.voters) < len(after) <= wanted or len(group.voters) > len(after) >= wanted
        elif reason is Reason.REQUESTED:
            request = view.pending_request(group)
            is_wanted = request is not None and request.source in departing and request.target in joining
        elif reason is Reason.DECOMMISSION:
            is_wanted = departing.isdisjoint(self._active)
        elif reason is Reason.REPAIR:
            is_wanted = not view.suspension and all(view.is_dead_in(group, node) for node in departing)
        else:
            is_wanted = not view.suspension and self._is_healthy(group) and view.pending_request(group) is None
        if is_wanted:
            self._apply(PlannedMove(group, reason, departing, joining, is_running=True))

    # Steps 1 and 2: repair and decommission

    def _restore(self, group: GroupView) -> None:
        """Give a group the wanted number of voters, none of which is dead or leaving."""
        view = self._view
        wanted = self._view.wanted_voters(group)
        voters = self._voters[group.number]
        unfit = {node for node in voters if node not in self._active or view.is_dead_in(group, node)}
        if not unfit and len(voters) == wanted:
            return
        if not view.has_quorum(group):
            self._block(group, Reason.REPAIR, unfit, explanations.no_quorum(view, group))
            return
        if len(voters) > wanted:
            self._shrink(group, wanted)
        for node in sorted(unfit & self._voters[group.number], key=lambda n: (n in view.live, self._name[n], n)):
            self._replace(group, node)
        if len(voters) < wanted:
            self._grow(group, wanted)

    def _shrink(self, group: GroupView, wanted: int) -> None:
        view = self._view
        kept = set(self._voters[group.number])

        def rank(node: NodeId) -> tuple[object, ...]:
            is_doubtful = view.nodes[node].is_drained or node in view.unstable or not group.has_store(node)
            crowding = max(1, zones[self._zone[node]])
            fitness = node not in view.live, node not in self._active, is_doubtful
            is_dispensable = self._zone[node] != self._leader_zone or crowding > 1
            load = len(self._shards[node]), node != group.leader
            return *fitness, crowding, self._spare[node] < 0, is_dispensable, *load, node

        while len(kept) > wanted:
            zones = self._count_zones(kept)
            kept.remove(max(kept, key=rank))
        self._add(group, Reason.SURPLUS, self._voters[group.number] - kept, ())

    def _replace(self, group: GroupView, old: NodeId) -> None:
        view = self._view
        voters = self._voters[group.number]
        reason = Reason.REPAIR if old in self._active else Reason.DECOMMISSION
        heir = view.nodes[old].successor
        awaits_heir = heir in self._active and heir not in voters and heir not in view.dead
        if reason is Reason.REPAIR and view.suspension:
            self._block(group, reason, [old], view.suspension)
        elif awaits_heir and not view.is_present(heir):
            self._block(group, reason, [old], self._why_unusable(group, heir), [heir])
        elif awaits_heir and self._can_take(group, heir):
            self._add(group, reason, [old], [heir], is_named=True)
        elif (target := self._best_target(group, voters - {old}, self._targets(group))) is not None:
            self._add(group, reason, [old], [target])
        else:
            self._block(group, reason, [old], self._why_no_target(group))

    def _grow(self, group: GroupView, wanted: int) -> None:
        """Add all missing voters in one seal, or else as many as give the group an odd number."""
        voters = self._voters[group.number]
        candidates = self._targets(group)
        size = min(wanted, len(voters) + len(candidates))
        if size < wanted and size % 2 == 0:
            size -= 1
        added: set[NodeId] = set()
        while len(voters) + len(added) < size:
            target = self._best_target(group, voters | added, candidates - added)
            assert target is not None
            added.add(target)
        if added:
            self._add(group, Reason.REPAIR, (), added)
        if size < wanted:
            self._block(group, Reason.REPAIR, (), self._why_no_target(group))

    def _follow_request(self, group: GroupView) -> None:
        """Plan an operator's move, unless another move will end the epoch for which it was requested."""
        request = self._view.pending_request(group)
        if request is None or self._epochs[group.number] != group.epoch:
            return
        if not self._view.has_quorum(group):
            obstacle = explanations.no_quorum(self._view, group)
        else:
            obstacle = self._why_unusable(group, request.target)
        if obstacle:
            self._block(group, Reason.REQUESTED, [request.source], obstacle, [request.target])
        else:
            self._add(group, Reason.REQUESTED, [request.source], [request.target], is_named=True)

    # Steps 3 to 5: rebalancing. Each step returns whether it has planned a move.

    def _is_healthy(self, group: GroupView) -> bool:
        """Return whether a group has all its voters, and none of them is down or about to be stopped.

        A cluster with fewer nodes than its factor is not rebalanced. Spreading single voters over two nodes would make
        it depend on both.
        """
        voters = self._voters[group.number]
        factor = self._view.directory.replication_factor
        return voters <= self._usable and len(voters) == self._view.wanted_voters(group) >= factor

    def _diversify(self, groups: Iterable[GroupView]) -> bool:
        planned = len(self._moves)
        for group in groups:
            voters = self._voters[group.number]
            zones = self._zones[group.number]
            if (most := max(zones.values(), default=0)) > 1:
                crowded = (voter for voter in voters if zones[self._zone[voter]] == most)
                source = max(crowded, key=lambda n: (len(self._shards[n]), n != group.leader, n))
                better = (node for node in self._new_homes(group) if zones[self._zone[node]] < most - 1)
                if (target := self._best_target(group, voters - {source}, better)) is not None:
                    self._add(group, Reason.ZONES, [source], [target])
        return len(self._moves) > planned

    def _free_space(self, groups: dict[int, GroupView]) -> bool:
        planned = len(self._moves)
        for source in sorted(node for node in self._usable if self._spare[node] < 0):
            held = (groups[number] for number in self._shards[source] if number in groups)
            for group in sorted(held, key=lambda group: (-group.size_bytes, group.number)):
                if self._spare[source] >= 0 or not group.size_bytes:
                    break
                target = self._best_target(group, self._voters[group.number] - {source}, self._new_homes(group))
                if target is not None:
                    self._add(group, Reason.SPACE, [source], [target])
        return len(self._moves) > planned

    def _balance(self, groups: dict[int, GroupView]) -> bool:
        """Fill the nodes with the fewest replicas first, each from the node with the most that can give it one."""

        def load(node: NodeId) -> tuple[int, str]:
            return len(self._shards[node]), self._name[node]

        planned = len(self._moves)
        targets = set(self._usable)
        while targets and self._horizon > 0:
            target = min(targets, key=load)
            least = len(self._shards[target]) + 2
            sources = sorted((n for n in self._usable if len(self._shards[n]) >= least), key=load, reverse=True)
            if not sources:
                break
            swaps = (self._best_swap(groups, source, target) for source in sources)
            if (swap := next(filter(None, swaps), None)) is None:
                targets.remove(target)
            else:
                self._add(swap[0], Reason.BALANCE, [swap[1]], [swap[2]])
        return len(self._moves) > planned or (self._horizon > 0 and self._balance_indirectly(groups))

    def _balance_indirectly(self, groups: dict[int, GroupView]) -> bool:
        """Pass one replica along through a third node, if zones rule out a direct move between two unequal nodes.

        The third node has one replica more than the target. It gives one up first, so that the remaining move is a
        direct one.
        """
        by_count = defaultdict(list)
        for node in sorted(self._usable):
            by_count[len(self._shards[node])].append(node)
        for count in sorted(count for count in by_count if count + 1 in by_count and count + 2 in by_count):
            for middle in by_count[count + 1]:
                refills = (self._best_swap(groups, source, middle) for source in by_count[count + 2])
                if (refill := next(filter(None, refills), None)) is None:
                    continue
                swaps = (self._best_swap(groups, middle, target) for target in by_count[count])
                if (swap := next(filter(None, swaps), None)) is not None:
                    for group, source, target in swap, refill:
                        self._add(group, Reason.BALANCE, [source], [target])
                    return True
        return False

    def _best_swap(self, groups: dict[int, GroupView], source: NodeId, target: NodeId) -> _Swap | None:
        """Choose a shard that can move between two nodes without losing zone diversity.

        Preferring the shards that have moved least often gives the shards different sets of voters.
        """

        def rank(group: GroupView) -> tuple[bool, int, bool, int]:
            return target not in group.replicas, self._epochs[group.number], source == group.leader, group.number

        movable = self._movable_to_zone(source, self._zone[target]) - self._shards[target]
        held = (groups[n] for n in movable if n in groups and (n, target) not in self._view.departures)
        group = min((group for group in held if self._can_take(group, target)), key=rank, default=None)
        return None if group is None else (group, source, target)

    def _movable_to_zone(self, source: NodeId, zone: str) -> set[int]:
        """Return the shards of a node that can move to a zone without losing zone diversity or the leaders' zone."""
        own = self._zone[source]
        if zone == own or (not zone and own != self._leader_zone):
            return self._shards[source]
        if zone not in (known := self._movable[source]):
            free = (n for n in self._shards[source] if own != self._leader_zone or self._zones[n][own] > 1)
            known[zone] = {n for n in free if self._zones[n][zone] < max(1, self._zones[n][own])}
        return known[zone]

    # Targets

    def _can_take(self, group: GroupView, node: NodeId) -> bool:
        """Return whether a node can become a voter. Every node has a copy of the system group already."""
        return node in self._usable and (group.number == SYSTEM_GROUP or self._spare[node] >= group.size_bytes)

    def _targets(self, group: GroupView) -> set[NodeId]:
        return {node for node in self._usable - self._voters[group.number] if self._can_take(group, node)}

    def _new_homes(self, group: GroupView) -> set[NodeId]:
        return {node for node in self._targets(group) if (group.number, node) not in self._view.departures}

    def _best_target(self, group: GroupView, others: Collection[NodeId], targets: Iterable[NodeId]) -> NodeId | None:
        """Return the best of `targets` to vote together with `others`, or None if there is none."""
        view = self._view
        zones = self._count_zones(others)

        def rank(node: NodeId) -> tuple[object, ...]:
            is_doubtful = node in view.unstable or node in view.avoided or self._spare[node] < 0
            has_no_copy = node not in group.replicas
            crowding = zones[self._zone[node]]
            is_dispensable = self._zone[node] != self._leader_zone or crowding > 0
            return is_doubtful, crowding, is_dispensable, has_no_copy, len(self._shards[node]), self._name[node]

        return min(targets, key=rank, default=None)

    def _count_zones(self, nodes: Iterable[NodeId]) -> Counter[str]:
        """Return the number of these nodes in each zone. A node without a zone shares it with no other."""
        return Counter(zone for node in nodes if (zone := self._zone[node]))

    def _why_unusable(self, group: GroupView, node: NodeId) -> str:
        if self._can_take(group, node):
            return ""
        return explanations.unusable_target(self._view, node, group.size_bytes - self._spare[node])

    def _why_no_target(self, group: GroupView) -> str:
        others = sorted(self._active - self._voters[group.number], key=self._name.__getitem__)
        return explanations.no_target(filter(None, (self._why_unusable(group, node) for node in others)))

    # Recording moves

    def _add(
        self,
        group: GroupView,
        reason: Reason,
        departing: Iterable[NodeId],
        joining: Iterable[NodeId],
        *,
        is_named: bool = False,
    ) -> None:
        """Plan a move. `is_named` says that an operator has chosen its target."""
        view = self._view
        departing = frozenset(departing)
        joining = frozenset(joining)
        voters = self._voters[group.number]
        is_target_needed = departing <= view.live.keys() and 2 * view.count_live(voters - departing) <= len(voters)
        delay = explanations.STALLED if group.number in view.stalled else ""
        for node in sorted(joining, key=self._name.__getitem__, reverse=True):
            if node in view.starting:
                delay = explanations.starting(self._name[node])
            elif node in view.unstable and (is_target_needed or not is_named):
                delay = explanations.unstable(self._name[node])
            elif node in view.avoided and reason.is_rebalancing:
                delay = explanations.avoided(self._name[node])
        self._apply(PlannedMove(group, reason, departing, joining, delay=delay))

    def _apply(self, move: PlannedMove) -> None:
        number = move.group.number
        self._moves.append(move)
        self._horizon -= not move.delay
        for node in self._voters[number] | move.joining:
            self._movable.pop(node, None)
        self._voters[number] = self._voters[number] - move.departing | move.joining
        self._zones[number] = self._count_zones(self._voters[number])
        self._epochs[number] += 1
        if number != SYSTEM_GROUP:
            for node in move.departing:
                self._shards[node].remove(number)
                self._spare[node] += move.group.size_bytes
            for node in move.joining:
                self._shards[node].add(number)
                self._spare[node] -= move.group.size_bytes

    def _block(
        self, group: GroupView, reason: Reason, departing: Iterable[NodeId], why: str, joining: Iterable[NodeId] = ()
    ) -> None:
        self._blocked.append(PlannedMove(group, reason, frozenset(departing), frozenset(joining), obstacle=why))
