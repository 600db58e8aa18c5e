"""Chooses the next voters of each group, and decides which moves and removals are due."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from ostraka_server.epochs import encode_voters
from ostraka_server.membership.directory import NodeId, NodeRecord, State
from ostraka_server.placement.view import SYSTEM_GROUP, GroupView, View
from ostraka_server.wire.membership_pb2 import Move

SYSTEM_VOTERS = 5
"""The system group has at least this many voters while that many nodes are active."""

CONCURRENT_MOVES_MAX = 4
"""Each move costs an election. This limit keeps the elections of many shards from delaying each other."""


@dataclass(frozen=True, slots=True)
class PlannedMove:
    """The next change of one group's voters."""

    group: GroupView
    voters: frozenset[NodeId]
    obstacle: str = ""
    """Why the move is blocked until a node returns or an operator acts, with the remedy. It is empty if it is not."""

    @property
    def joining(self) -> frozenset[NodeId]:
        """The nodes that start voting."""
        return self.voters - self.group.voters

    @property
    def departing(self) -> frozenset[NodeId]:
        """The nodes that stop voting."""
        return self.group.voters - self.voters

    @property
    def waits_for(self) -> str:
        """Why the move is not making progress, or "" if it is. The text does not name the group."""
        if self.obstacle:
            return self.obstacle
        if awaited := self.group.newest.move_waits_for:
            return f"the leader is waiting for {awaited}"
        return "a leader is being elected" if self.group.leader is None else ""


def plan(view: View) -> list[PlannedMove]:
    """Return the next move of every group that does not have the voters that it should have."""
    planner = _Planner(view)
    return [move for group in view.groups.values() if (move := planner.next_move(group)) is not None]


def due_moves(view: View, planned: Iterable[PlannedMove]) -> list[Move]:
    """Return the requests for those planned moves that the leaders of their groups can perform now.

    A move that waits at its leader does not count towards the limit, so that it cannot hold up other groups.
    """
    requests, running = [], 0
    for move in planned:
        group = move.group
        if move.obstacle or group.leader is None or not all(map(group.has_store, move.joining)):
            continue
        voters = {node.replica_in(group.number): node.name for node in view.records(move.voters)}
        requests.append(Move(group=group.number, epoch=group.epoch, voters=encode_voters(voters)))
        running += not move.waits_for
        if running == CONCURRENT_MOVES_MAX:
            break
    return requests


def due_removals(view: View) -> list[NodeRecord]:
    """Return the leaving nodes on which no group depends any more, and which no leader can promote again."""

    def has_released(group: GroupView, node: NodeRecord) -> bool:
        if group.leader is None or node.id in group.voters:
            return False
        return view.live[group.leader].directory_version >= node.changed_in

    leaving = view.directory.in_state(State.LEAVING)
    return [node for node in leaving if view.is_complete and all(has_released(g, node) for g in view.groups.values())]


def is_settled(view: View, planned: Iterable[PlannedMove]) -> bool:
    """Return whether no node is leaving, no move remains, and every live node has a current copy of every group.

    A move is finished only when its epoch has decided an entry. Until then, the group may need its former voters.
    """
    if any(planned) or view.starting or view.directory.in_state(State.LEAVING) or not view.is_complete:
        return False
    if any(g.leader is None and g.newest.decided_through <= g.newest.epoch_began for g in view.groups.values()):
        return False
    return all(group.is_current(node) for group in view.groups.values() for node in view.live)


class _Planner:
    """Plans the groups one after the other, and counts the votes that the earlier moves will give to each node."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._active = {node.id: node for node in view.directory.in_state(State.ACTIVE)}
        self._votes = view.votes()
        self._unusable = {node.id: why for node in self._active.values() if (why := self._why_unusable(node))}

    def next_move(self, group: GroupView) -> PlannedMove | None:
        """Return the next move of a group, or None if it needs none."""
        size, is_intact = self._wanted_size(group), group.voters <= self._active.keys()
        if is_intact and size == len(group.voters):
            return None
        move = self._move(group, size)
        if move.obstacle and not is_intact:  # A replacement must not wait for a change of size that is blocked.
            same_size = self._move(group, len(group.voters))
            move = move if same_size.obstacle else same_size
        self._votes.update(move.joining)
        self._votes.subtract(move.departing)
        return move

    def _wanted_size(self, group: GroupView) -> int:
        factor = self._view.directory.replication_factor
        if group.number == SYSTEM_GROUP and len(self._active) >= SYSTEM_VOTERS:
            return max(factor, SYSTEM_VOTERS)
        return factor if len(self._active) >= factor else len(group.voters)

    def _move(self, group: GroupView, size: int) -> PlannedMove:
        chosen: set[NodeId] = set()
        if size >= len(group.voters):
            heirs = (voter if voter in self._active else self._view.nodes[voter].successor for voter in group.voters)
            chosen = {heir for heir in heirs if heir in self._active}
        while len(chosen) < min(size, len(self._active)):
            chosen.add(self._best_candidate(group, chosen))
        return PlannedMove(group, frozenset(chosen), self._obstacle(group, chosen, size))

    def _best_candidate(self, group: GroupView, chosen: set[NodeId]) -> NodeId:
        zones = Counter(zone for node in chosen if (zone := self._active[node].contact.zone))

        def rank(node: NodeRecord) -> tuple[bool, int, bool, bool, int, str]:
            is_new, is_follower = node.id not in group.voters, node.id != group.leader
            is_unusable = node.id in self._unusable if is_new else node.id not in self._view.live
            return is_unusable, zones[node.contact.zone], is_new, is_follower, self._votes[node.id], node.name

        return min((node for node in self._active.values() if node.id not in chosen), key=rank).id

    def _obstacle(self, group: GroupView, chosen: set[NodeId], size: int) -> str:
        view = self._view
        if not view.has_quorum(group):
            return no_quorum(view, group)
        if len(chosen) < size:
            return (
                f"{size} voters are needed, but only {len(chosen)} of the nodes would remain: add a node first, "
                "or use `ostraka node replace`"
            )
        needed = chosen - group.voters
        if view.count_live(chosen) < min(size, view.count_live(group.voters)):
            needed |= chosen - view.live.keys()
        return next((self._unusable[node.id] for node in view.records(needed) if node.id in self._unusable), "")

    def _why_unusable(self, node: NodeRecord) -> str:
        """Return why a node cannot take over a vote now, or "" if it can."""
        if node.id in self._view.starting:
            return f"node {node.name} is starting, which takes a few seconds"
        if node.id not in self._view.live:
            return f"node {node.name} is unreachable: start that node, or replace it"
        missing = sum(group.newest.store_bytes for group in self._view.groups.values() if _lacks(group, node.id))
        if missing > (free := self._view.live[node.id].free_bytes):
            return f"node {node.name} has {lack_of_space(free, missing)}"
        return ""


def _lacks(group: GroupView, node: NodeId) -> bool:
    """Return whether a node has neither a store of the group nor begun to receive one."""
    return not group.has_store(node) and not group.progress(node)[0]


def lack_of_space(free_bytes: int, needed_bytes: int) -> str:
    """Describe a disk that is too small for a node's copies, and the remedy."""
    return (
        f"{free_bytes:,} bytes of free disk space beyond its reserve, but needs {needed_bytes:,} bytes for its copy "
        "of the data: free some space or enlarge the volume"
    )


def no_quorum(view: View, group: GroupView) -> str:
    """Describe a group that has lost its quorum, and the remedy."""
    down = ", ".join(view.names(group.voters - view.live.keys()))
    return (
        f"there is no quorum, because {down} of the voters {', '.join(view.names(group.voters))} cannot be reached: "
        "start those nodes, or restore a backup into a new cluster if their data is lost"
    )
