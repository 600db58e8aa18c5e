"""Plans all moves that lead from the current voters of the groups to the voters that they should have.

The planner keeps the running moves that are still safe and useful, and then takes these steps:

1. `_restore` drops surplus voters, replaces dead or leaving ones, and adds missing ones.
2. `_follow_request` plans the moves that operators have requested.
3. `_diversify` spreads the voters of each group over more zones, and then over more hosts.
4. `_free_space` moves shards away from nodes that are running out of space.
5. `_balance` evens out the numbers of shards on the nodes.

Steps 3 to 5 repeat until they find no move. DESIGN.md explains why that terminates.

Each planned move updates a model of the cluster, so `self._voters` has the voters after the moves so far, whereas
`group.voters` has the actual ones. A *delayed* move must not start yet, but is part of the model. A *blocked* move is
impossible for now. It is listed only to report its obstacle, and leaves the model unchanged.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from math import inf
from typing import NamedTuple

from ostraka_server.rules.machine.mvcc.stepwise import Steps, finish
from ostraka_server.rules.membership.directory import NodeId, NodeRecord, State
from ostraka_server.rules.placement import explanations
from ostraka_server.rules.placement.moves import PlannedMove, Reason
from ostraka_server.rules.placement.view import SYSTEM_GROUP, GroupView, View

STEP_MOVES = 64
"""The number of moves after which balancing pauses. Each takes a search among the shards of a node."""


class _Swap(NamedTuple):
    """A group, one of its voters, and the node that takes that voter's place."""

    group: GroupView
    source: NodeId
    target: NodeId


class _SurplusRank(NamedTuple):
    """How readily a voter is dropped. The highest rank goes first, and an earlier field outweighs all later ones."""

    is_down: bool
    is_leaving: bool
    is_unreliable: bool
    voters_in_zone: int
    voters_on_host: int
    lacks_space: bool
    spares_leader_zone: bool
    """Whether the zone that is preferred for leaders keeps a voter, if it has one."""
    shards: int
    is_follower: bool
    node: NodeId


class _TargetRank(NamedTuple):
    """How well a node suits as a new voter. The lowest rank wins, and an earlier field outweighs all later ones."""

    is_discouraged: bool
    voters_in_zone: int
    voters_on_host: int
    is_neutral_for_leader_zone: bool
    """Whether the node is outside the zone that is preferred for leaders, or that zone has a voter already."""
    has_no_copy: bool
    """Preferring an existing copy lets a new leader of the system group resume the moves of the previous one."""
    shards: int
    name: str


def plan(view: View, horizon: float = inf) -> list[PlannedMove]:
    """Return the running moves, then the remaining moves in their order, and then the blocked moves.

    Each move assumes that those before it are complete. Nothing moves until a node directory is stored. Balancing
    ends early once `horizon` moves are planned without a delay, which saves time if only the next moves matter.
    """
    return finish(plan_in_steps(view, horizon))


def plan_in_steps(view: View, horizon: float = inf) -> Steps[list[PlannedMove]]:
    """Compute `plan` with pauses, because adding many nodes can lead to hundreds of moves."""
    if not view.directory.is_stored:
        return []
    return (yield from _Planner(view, horizon).plan())


def _nodes_on_same_host(nodes: Iterable[NodeRecord]) -> dict[NodeId, set[NodeId]]:
    """Return the other nodes on the same host, for each node that has any."""
    by_host = defaultdict[str, set[NodeId]](set)
    for node in nodes:
        if host := node.contact.host:
            by_host[host].add(node.id)
    return {node: shared - {node} for shared in by_host.values() if len(shared) > 1 for node in shared}


class _Planner:
    """Applies one move after the other to a model of the cluster, until no step applies."""

    def __init__(self, view: View, horizon: float) -> None:
        self._view = view
        self._moves_left = horizon
        """How many more moves without a delay are planned before balancing ends. Each such move decrements it."""
        self._moves: list[PlannedMove] = []
        self._blocked: list[PlannedMove] = []

        self._active = {node.id for node in view.directory.in_state(State.ACTIVE)}
        self._zone = {node.id: node.contact.zone for node in view.directory.nodes}
        self._on_same_host = _nodes_on_same_host(view.directory.nodes)
        self._leader_zone = next(iter(view.directory.leader_zones), None)
        """The first preferred zone for leaders, in which each shard should keep a voter."""
        self._name = {node.id: node.name for node in view.directory.nodes}
        self._usable = {node for node in self._active if view.is_present(node) and not view.nodes[node].is_drained}
        """The nodes that can take a replica if they have the space."""

        # The model: the voters, zones and epoch of each group, and the shards and the spare space of each node.
        self._voters = {number: group.voters for number, group in view.groups.items()}
        self._zone_counts = {number: self._count_zones(voters) for number, voters in self._voters.items()}
        self._movable_cache: defaultdict[NodeId, dict[str, set[int]]] = defaultdict(dict)
        """The results of `_movable_to_zone`, by source and zone."""
        self._epochs = {number: group.epoch for number, group in view.groups.items()}
        self._shards: defaultdict[NodeId, set[int]] = defaultdict(set)
        self._spare_bytes = {node: view.spare_bytes(node) for node in view.nodes}
        for group in view.shards:
            for voter in group.voters:
                self._shards[voter].add(group.number)
            for node in group.replicas.keys() - group.voters:  # Such a copy is either deleted or becomes a voter.
                self._spare_bytes[node] += min(group.progress(node).copied_bytes, group.size_bytes)

    def plan(self) -> Steps[list[PlannedMove]]:
        view = self._view
        for group in view.groups.values():
            self._continue_running(group)

        def urgency(group: GroupView) -> tuple[bool, int]:
            """The system group is restored first, and then the groups with the fewest live voters."""
            return group.number != SYSTEM_GROUP, view.count_live(group.voters)

        for group in sorted(view.groups.values(), key=urgency):
            self._restore(group)
        for group in view.groups.values():
            self._follow_request(group)
        if not view.suspension:
            yield from self._rebalance()
        return self._moves + self._blocked

    # Running moves

    def _continue_running(self, group: GroupView) -> None:
        """Keep a running move in the plan while it is safe and still serves its purpose."""
        view = self._view
        running = view.running.get(group.number)
        if running is None or not view.has_quorum(group):
            return
        after = running.voters
        move = PlannedMove(
            group, Reason(running.reason), departing=group.voters - after, joining=after - group.voters, is_running=True
        )
        if self._is_safe(group, after) and self._serves_purpose(move):
            self._apply(move)

    def _serves_purpose(self, move: PlannedMove) -> bool:
        """Return whether the reason for which a running move was started still holds."""
        view = self._view
        group = move.group
        size_before = len(group.voters)
        size_after = len(move.applied_to(group.voters))
        if size_after > size_before:
            return size_after <= view.wanted_voters(group)
        if size_after < size_before:
            return size_after >= view.wanted_voters(group)

        if move.reason is Reason.REQUESTED:
            request = view.pending_request(group)
            return request is not None and request.source in move.departing and request.target in move.joining
        if move.reason is Reason.DECOMMISSION:
            return move.departing.isdisjoint(self._active)
        if move.reason is Reason.REPAIR:
            return not view.suspension and all(view.is_dead_in(group, node) for node in move.departing)
        # The remaining reasons for a swap of voters are ZONES, SPACE and BALANCE.
        return not view.suspension and self._is_healthy(group) and view.pending_request(group) is None

    def _is_safe(self, group: GroupView, after: frozenset[NodeId]) -> bool:
        """Return whether the new voters of a running move are usable and have space, and it costs no live voter."""
        view = self._view
        joining = after - group.voters
        if not all(node in self._usable and node in view.live for node in joining):
            return False
        if view.count_live(after) < min(view.count_live(group.voters), len(after)):
            return False
        if group.number == SYSTEM_GROUP:  # Every node has a copy of it already.
            return True
        return all(view.live[node].free_bytes > group.missing_bytes(node) for node in joining)

    # Steps 1 and 2: repairs, decommissions and the moves that operators have requested

    def _restore(self, group: GroupView) -> None:
        """Give a group the wanted number of voters, none of which is dead or leaving."""
        view = self._view
        wanted = view.wanted_voters(group)
        voters = self._voters[group.number]
        unfit = {node for node in voters if node not in self._active or view.is_dead_in(group, node)}
        if not unfit and len(voters) == wanted:
            return
        if not view.has_quorum(group):
            self._block(group, Reason.REPAIR, explanations.no_quorum(view, group), departing=unfit)
            return

        if len(voters) > wanted:
            self._shrink(group, wanted)
        # Voters that are down are replaced first.
        remaining = unfit & self._voters[group.number]
        for node in sorted(remaining, key=lambda node: (node in view.live, self._name[node], node)):
            self._replace(group, node)
        if len(voters) < wanted:
            self._grow(group, wanted)

    def _shrink(self, group: GroupView, wanted: int) -> None:
        """Drop the surplus voters in one seal."""
        kept = set(self._voters[group.number])
        while len(kept) > wanted:
            kept.remove(self._most_surplus(group, kept))
        self._plan_move(group, Reason.SURPLUS, departing=self._voters[group.number] - kept, joining=())

    def _most_surplus(self, group: GroupView, voters: Collection[NodeId]) -> NodeId:
        """Return the one of `voters` that the group needs least."""
        view = self._view
        zones = self._count_zones(voters)

        def rank(node: NodeId) -> _SurplusRank:
            voters_in_zone = max(1, zones[self._zone[node]])  # A node without a zone is not counted in `zones`.
            is_last_in_leader_zone = self._zone[node] == self._leader_zone and voters_in_zone == 1
            return _SurplusRank(
                is_down=node not in view.live,
                is_leaving=node not in self._active,
                is_unreliable=view.nodes[node].is_drained or node in view.unstable or not group.has_store(node),
                voters_in_zone=voters_in_zone,
                voters_on_host=self._count_on_same_host(node, voters),
                lacks_space=self._spare_bytes[node] < 0,
                spares_leader_zone=not is_last_in_leader_zone,
                shards=len(self._shards[node]),
                is_follower=node != group.leader,
                node=node,
            )

        return max(voters, key=rank)

    def _replace(self, group: GroupView, old: NodeId) -> None:
        """Replace a dead or leaving voter. Its vote goes to its successor, unless that is dead, drained or full."""
        view = self._view
        voters = self._voters[group.number]
        reason = Reason.REPAIR if old in self._active else Reason.DECOMMISSION
        if reason is Reason.REPAIR and view.suspension:
            self._block(group, reason, view.suspension, departing=[old])
            return

        successor = view.nodes[old].successor
        if successor in self._active and successor not in voters and successor not in view.dead:
            if not view.is_present(successor):
                self._block(group, reason, self._why_unusable(group, successor), departing=[old], joining=[successor])
                return
            if self._can_take(group, successor):
                self._plan_move(group, reason, departing=[old], joining=[successor], is_named=True)
                return

        target = self._best_target(group, voters - {old}, self._targets(group))
        if target is None:
            self._block(group, reason, self._why_no_target(group), departing=[old])
        else:
            self._plan_move(group, reason, departing=[old], joining=[target])

    def _grow(self, group: GroupView, wanted: int) -> None:
        """Add all missing voters in one seal, or else as many as give the group an odd number."""
        voters = self._voters[group.number]
        candidates = self._targets(group)
        size = min(wanted, len(voters) + len(candidates))
        if size < wanted and size % 2 == 0:  # An even number tolerates no more failures than one voter fewer.
            size -= 1

        added: set[NodeId] = set()
        while len(voters) + len(added) < size:
            target = self._best_target(group, voters | added, candidates - added)
            assert target is not None
            added.add(target)
        if added:
            self._plan_move(group, Reason.REPAIR, departing=(), joining=added)
        if size < wanted:
            self._block(group, Reason.REPAIR, self._why_no_target(group))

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
            self._block(group, Reason.REQUESTED, obstacle, departing=[request.source], joining=[request.target])
        else:
            self._plan_move(
                group, Reason.REQUESTED, departing=[request.source], joining=[request.target], is_named=True
            )

    # Steps 3 to 5: rebalancing

    def _rebalance(self) -> Steps[None]:
        """Repeat the steps until none of them plans a move."""
        view = self._view
        healthy = {number: group for number, group in view.groups.items() if self._is_healthy(group)}
        # A shard that an operator has moved stays where it is for a while, unless its node runs out of space.
        unpinned = {number: group for number, group in healthy.items() if number not in view.requests}
        while True:
            planned = len(self._moves)
            self._diversify(unpinned.values())
            if self._on_same_host:
                self._separate_hosts(unpinned.values())
            self._free_space(healthy)
            yield from self._balance(unpinned)
            if len(self._moves) == planned:
                return

    def _is_healthy(self, group: GroupView) -> bool:
        """Return whether a group has all its voters, and none of them is down or about to be stopped.

        A cluster with fewer nodes than its factor is not rebalanced. Spreading single voters over two nodes would make
        it depend on both.
        """
        voters = self._voters[group.number]
        factor = self._view.directory.replication_factor
        return voters <= self._usable and len(voters) == self._view.wanted_voters(group) and len(voters) >= factor

    def _diversify(self, groups: Iterable[GroupView]) -> None:
        """Replace a voter of each group's most crowded zone, if that reduces the pairs of voters that share a zone."""
        for group in groups:
            voters = self._voters[group.number]
            zones = self._zone_counts[group.number]
            crowded_zone_voters = max(zones.values(), default=0)
            if crowded_zone_voters <= 1:
                continue

            # The voter with the most shards leaves, and a follower rather than the leader.
            crowded = (voter for voter in voters if zones[self._zone[voter]] == crowded_zone_voters)
            source = max(crowded, key=lambda node: (len(self._shards[node]), node != group.leader, node))
            # The target must share its zone with fewer voters than the source does.
            source_neighbors = crowded_zone_voters - 1
            better = (node for node in self._rebalancing_targets(group) if zones[self._zone[node]] < source_neighbors)
            target = self._best_target(group, voters - {source}, better)
            if target is not None:
                self._plan_move(group, Reason.ZONES, departing=[source], joining=[target])

    def _separate_hosts(self, groups: Iterable[GroupView]) -> None:
        """Replace a voter that shares its host with another, if that reduces such pairs and adds none in a zone."""
        for group in groups:
            voters = self._voters[group.number]
            for source in sorted(voters, key=lambda node: (-len(self._shards[node]), node == group.leader, node)):
                others = voters - {source}
                zones = self._count_zones(others)
                better = (
                    node
                    for node in self._rebalancing_targets(group)
                    if self._count_on_same_host(node, others) < self._count_on_same_host(source, others)
                    and zones[self._zone[node]] <= zones[self._zone[source]]
                )
                target = self._best_target(group, others, better)
                if target is not None:
                    self._plan_move(group, Reason.ZONES, departing=[source], joining=[target])
                    break

    def _free_space(self, groups: dict[int, GroupView]) -> None:
        """Move the largest shards that fit elsewhere away from each node that has less than twice its reserve free."""
        for source in sorted(node for node in self._usable if self._spare_bytes[node] < 0):
            held = (groups[number] for number in self._shards[source] if number in groups)
            for group in sorted(held, key=lambda group: (-group.size_bytes, group.number)):
                if self._spare_bytes[source] >= 0 or not group.size_bytes:
                    break
                target = self._best_target(
                    group, self._voters[group.number] - {source}, self._rebalancing_targets(group)
                )
                if target is not None:
                    self._plan_move(group, Reason.SPACE, departing=[source], joining=[target])

    def _balance(self, groups: dict[int, GroupView]) -> Steps[None]:
        """Fill the nodes with the fewest replicas first, each from the node with the most that can give it one."""

        def load(node: NodeId) -> tuple[int, str]:
            return len(self._shards[node]), self._name[node]

        planned = len(self._moves)
        targets = set(self._usable)
        while targets and self._moves_left > 0:
            target = min(targets, key=load)
            # A difference of one cannot be improved.
            source_shards_min = len(self._shards[target]) + 2
            sources = [node for node in self._usable if len(self._shards[node]) >= source_shards_min]
            if not sources:
                break

            sources.sort(key=load, reverse=True)
            swap = self._first_swap(groups, sources, [target])
            if swap is None:
                targets.remove(target)
                continue
            self._plan_swap(swap)
            if len(self._moves) % STEP_MOVES == 0:
                yield

        if len(self._moves) == planned and self._moves_left > 0:
            self._balance_indirectly(groups)

    def _balance_indirectly(self, groups: dict[int, GroupView]) -> None:
        """Pass one replica along through a third node, if zones rule out a direct move between two unequal nodes.

        The third node, `middle`, has one replica more than the target and one fewer than the source. It first gives a
        replica to the target, so that the remaining move, `refill`, is an ordinary balancing move.
        """
        by_count = defaultdict(list)
        for node in sorted(self._usable):
            by_count[len(self._shards[node])].append(node)

        for count in sorted(by_count):
            if count + 1 not in by_count or count + 2 not in by_count:
                continue
            for middle in by_count[count + 1]:
                refill = self._first_swap(groups, by_count[count + 2], [middle])
                if refill is None:
                    continue
                swap = self._first_swap(groups, [middle], by_count[count])
                if swap is not None:
                    self._plan_swap(swap)
                    self._plan_swap(refill)
                    return

    def _first_swap(
        self, groups: dict[int, GroupView], sources: Iterable[NodeId], targets: Collection[NodeId]
    ) -> _Swap | None:
        """Return the best swap of the first pair of these nodes that has any."""
        for source in sources:
            for target in targets:
                swap = self._best_swap(groups, source, target)
                if swap is not None:
                    return swap
        return None

    def _best_swap(self, groups: dict[int, GroupView], source: NodeId, target: NodeId) -> _Swap | None:
        """Choose a shard that can move between two nodes without losing the diversity of zones or hosts.

        Preferring the shards that have moved least often gives the shards different sets of voters.
        """

        def rank(group: GroupView) -> tuple[bool, int, bool, int]:
            needs_copy = target not in group.replicas
            moves_leader = source == group.leader
            return needs_copy, self._epochs[group.number], moves_leader, group.number

        movable = self._movable_to_zone(source, self._zone[target]) - self._shards[target]
        if target in self._on_same_host:
            movable = {number for number in movable if not self._crowds_host(number, source, target)}
        held = (groups[number] for number in movable if number in groups and not self._left_recently(number, target))
        group = min((group for group in held if self._can_take(group, target)), key=rank, default=None)
        return None if group is None else _Swap(group, source, target)

    def _crowds_host(self, number: int, source: NodeId, target: NodeId) -> bool:
        """Return whether a swap would add to the pairs of a group's voters that share a host."""
        others = self._voters[number] - {source}
        return self._count_on_same_host(target, others) > self._count_on_same_host(source, others)

    def _movable_to_zone(self, source: NodeId, zone: str) -> set[int]:
        """Return the shards of a node that can move to a zone without losing zone diversity or the leaders' zone."""
        own = self._zone[source]
        # Neither a move within a zone nor one to a node without a zone adds a pair of voters that share a zone.
        # The latter could still take the last voter out of the leaders' zone, which `may_move` checks for each shard.
        stays_in_zone = zone == own
        leaves_ordinary_zone_for_none = not zone and own != self._leader_zone
        if stays_in_zone or leaves_ordinary_zone_for_none:
            return self._shards[source]

        def may_move(number: int) -> bool:
            zones = self._zone_counts[number]
            is_last_in_leader_zone = own == self._leader_zone and zones[own] <= 1
            # The new voter may share its zone with at most as many other voters as the old one does.
            others_in_own_zone = max(0, zones[own] - 1)
            return not is_last_in_leader_zone and zones[zone] <= others_in_own_zone

        cached = self._movable_cache[source]
        if zone not in cached:
            cached[zone] = set(filter(may_move, self._shards[source]))
        return cached[zone]

    # Targets

    def _can_take(self, group: GroupView, node: NodeId) -> bool:
        """Return whether a node can become a voter. Every node has a copy of the system group already."""
        return node in self._usable and (group.number == SYSTEM_GROUP or self._spare_bytes[node] >= group.size_bytes)

    def _targets(self, group: GroupView) -> set[NodeId]:
        return {node for node in self._usable - self._voters[group.number] if self._can_take(group, node)}

    def _rebalancing_targets(self, group: GroupView) -> set[NodeId]:
        return {node for node in self._targets(group) if not self._left_recently(group.number, node)}

    def _left_recently(self, number: int, node: NodeId) -> bool:
        """Return whether rebalancing has recently moved a group away from a node."""
        return (number, node) in self._view.departures

    def _best_target(self, group: GroupView, others: Collection[NodeId], targets: Iterable[NodeId]) -> NodeId | None:
        """Return the best of `targets` to vote together with `others`, or None if there is none."""
        view = self._view
        zones = self._count_zones(others)

        def rank(node: NodeId) -> _TargetRank:
            voters_in_zone = zones[self._zone[node]]
            return _TargetRank(
                is_discouraged=node in view.unstable or node in view.avoided or self._spare_bytes[node] < 0,
                voters_in_zone=voters_in_zone,
                voters_on_host=self._count_on_same_host(node, others),
                is_neutral_for_leader_zone=self._zone[node] != self._leader_zone or voters_in_zone > 0,
                has_no_copy=node not in group.replicas,
                shards=len(self._shards[node]),
                name=self._name[node],
            )

        return min(targets, key=rank, default=None)

    def _count_zones(self, nodes: Iterable[NodeId]) -> Counter[str]:
        """Return the number of these nodes in each zone. A node without a zone shares it with no other."""
        return Counter(self._zone[node] for node in nodes if self._zone[node])

    def _count_on_same_host(self, node: NodeId, others: Collection[NodeId]) -> int:
        """Return how many of the other nodes are on the host of this one."""
        return sum(other in others for other in self._on_same_host.get(node, ()))

    def _why_unusable(self, group: GroupView, node: NodeId) -> str:
        if self._can_take(group, node):
            return ""
        return explanations.unusable_target(self._view, node, group.size_bytes - self._spare_bytes[node])

    def _why_no_target(self, group: GroupView) -> str:
        others = sorted(self._active - self._voters[group.number], key=self._name.__getitem__)
        return explanations.no_target(filter(None, (self._why_unusable(group, node) for node in others)))

    # Recording moves

    def _plan_move(
        self,
        group: GroupView,
        reason: Reason,
        *,
        departing: Iterable[NodeId],
        joining: Iterable[NodeId],
        is_named: bool = False,
    ) -> None:
        """Plan a move. `is_named` says that an operator has chosen its target."""
        view = self._view
        departing = frozenset(departing)
        joining = frozenset(joining)
        voters = self._voters[group.number]

        # A target that an operator has named may be unstable, unless the move makes the quorum depend on it.
        # The replacement of a voter that is down need not wait, because it costs the group no live voter.
        are_departing_live = departing <= view.live.keys()
        others_are_quorum = 2 * view.count_live(voters - departing) > len(voters)
        is_target_needed = are_departing_live and not others_are_quorum
        needs_stable_targets = is_target_needed or not is_named

        delay = self._why_delayed(group, reason, joining, needs_stable_targets=needs_stable_targets)
        self._apply(PlannedMove(group, reason, departing, joining, delay=delay))

    def _why_delayed(
        self, group: GroupView, reason: Reason, joining: Iterable[NodeId], *, needs_stable_targets: bool
    ) -> str:
        """Return why a move must not start yet, or "" if it may."""
        view = self._view
        for node in sorted(joining, key=self._name.__getitem__):
            if node in view.starting:
                return explanations.starting(self._name[node])
            if node in view.unstable and needs_stable_targets:
                return explanations.unstable(self._name[node])
            if node in view.avoided and reason.is_rebalancing:
                return explanations.avoided(self._name[node])
        return explanations.STALLED if group.number in view.stalled else ""

    def _plan_swap(self, swap: _Swap) -> None:
        self._plan_move(swap.group, Reason.BALANCE, departing=[swap.source], joining=[swap.target])

    def _apply(self, move: PlannedMove) -> None:
        """Append a move to the plan, and update the model as if it were complete."""
        number = move.group.number
        self._moves.append(move)
        if not move.delay:
            self._moves_left -= 1

        for node in self._voters[number] | move.joining:
            self._movable_cache.pop(node, None)
        self._voters[number] = move.applied_to(self._voters[number])
        self._zone_counts[number] = self._count_zones(self._voters[number])
        self._epochs[number] += 1
        if number != SYSTEM_GROUP:
            for node in move.departing:
                self._shards[node].remove(number)
                self._spare_bytes[node] += move.group.size_bytes
            for node in move.joining:
                self._shards[node].add(number)
                self._spare_bytes[node] -= move.group.size_bytes

    def _block(
        self,
        group: GroupView,
        reason: Reason,
        why: str,
        *,
        departing: Iterable[NodeId] = (),
        joining: Iterable[NodeId] = (),
    ) -> None:
        self._blocked.append(PlannedMove(group, reason, frozenset(departing), frozenset(joining), obstacle=why))
