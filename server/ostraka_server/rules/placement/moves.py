"""Describes moves, and decides which of the planned moves and removals are due."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum

from ostraka.v1.cluster_pb2 import ShardMove
from ostraka_server.rules.epochs import encode_voters
from ostraka_server.rules.membership.directory import CANCELLED_EPOCH, NodeId, NodeRecord, State
from ostraka_server.rules.placement.view import SYSTEM_GROUP, GroupView, View
from ostraka_server.wire.membership_pb2 import Move

CONCURRENT_MOVES_MAX = 4
"""Each move costs an election. This limit keeps the elections of many shards from delaying each other."""

SMALL_SHARD_BYTES = 16 << 20
"""A shard up to this size is copied in under a second at the default rate, so the limits on copies do not apply."""


class Reason(IntEnum):
    """Why a group's voters change. `ShardMove.Reason` in the API describes each value."""

    REPAIR = ShardMove.REPAIR
    DECOMMISSION = ShardMove.DECOMMISSION
    SURPLUS = ShardMove.SURPLUS
    REQUESTED = ShardMove.REQUESTED
    ZONES = ShardMove.ZONES
    SPACE = ShardMove.SPACE
    BALANCE = ShardMove.BALANCE

    @property
    def is_rebalancing(self) -> bool:
        """Whether the move only improves a group that already has all the voters that it needs."""
        return self in (Reason.ZONES, Reason.SPACE, Reason.BALANCE)


@dataclass(frozen=True, slots=True)
class PlannedMove:
    """One change of a group's voters, which takes one seal."""

    group: GroupView
    reason: Reason
    departing: frozenset[NodeId]
    """The nodes that stop voting."""
    joining: frozenset[NodeId]
    """The nodes that start voting. A blocked move may have none."""
    is_running: bool = False
    obstacle: str = ""
    """Why the move is blocked until a node returns or an operator acts, with the remedy. It is empty if it is not."""
    delay: str = ""
    """Why the move must not start yet, although it will in time. It is empty if it may."""

    def applied_to(self, voters: frozenset[NodeId]) -> frozenset[NodeId]:
        """Return the voters that follow `voters` after this move."""
        return (voters - self.departing) | self.joining

    @property
    def waits_for(self) -> str:
        """Why the move is not making progress, or "" if it is or only waits for its turn. It names no group."""
        if self.obstacle or self.delay:
            return self.obstacle or self.delay
        awaited = self.group.newest.move_waits_for
        if self.is_running and awaited:
            return f"the leader is waiting for {awaited}"
        return "a leader is being elected" if self.group.leader is None else ""


def due_moves(view: View, planned: Iterable[PlannedMove]) -> list[Move]:
    """Return the requests for the running moves of a plan, and for those that the rate limits allow to start."""
    limits = _Limits(view)
    requests = []
    seen = set()
    for move in planned:
        group = move.group
        if move.obstacle or group.number in seen:
            continue
        seen.add(group.number)  # A group's later moves assume that its first one is complete.
        if not move.is_running:
            is_ready = not move.delay and group.leader is not None
            # Only a ready move may request a turn, because a denied request can hold back later moves.
            if not is_ready or not limits.request_turn(move):
                continue

        limits.count(move)
        nodes = view.records(move.applied_to(group.voters))
        voters = encode_voters({node.replica_in(group.number): node.name for node in nodes})
        requests.append(Move(group=group.number, epoch=group.epoch, voters=voters, reason=move.reason))
        if len(requests) == CONCURRENT_MOVES_MAX:
            break
    return requests


def failed_requests(view: View, planned: Iterable[PlannedMove], abandoned: Iterable[Move]) -> dict[int, str]:
    """Return why each requested move must be cancelled, by group. A move outlasts a temporary outage of any node."""
    failed = {}
    for move in abandoned:
        if move.reason == Reason.REQUESTED:
            awaited = view.groups[move.group].newest.move_waits_for or "a leader"
            failed[move.group] = f"it made no progress while it was waiting for {awaited}"

    for blocked in planned:
        if blocked.reason is Reason.REQUESTED and blocked.obstacle:
            (target,) = view.records(blocked.joining)
            is_lost = target.id in view.dead or target.state is not State.ACTIVE or target.is_drained
            is_outage = target.id not in view.live or not view.has_quorum(blocked.group)
            if is_lost or not is_outage:
                failed[blocked.group.number] = blocked.obstacle

    for number, request in view.requests.items():
        group = view.groups.get(number)
        if group is None or request.epoch == CANCELLED_EPOCH:
            continue
        if group.epoch == request.epoch + 1 and request.target not in group.voters:
            failed[number] = "another move has changed the voters first: request it again"
    return failed


def due_removals(view: View) -> list[NodeRecord]:
    """Return the leaving nodes on which no group depends any more, and which no leader can promote again."""

    def has_released(group: GroupView, node: NodeRecord) -> bool:
        if group.leader is None or node.id in group.voters:
            return False
        # A leader whose directory still shows the node as active could make it a voter again.
        return view.live[group.leader].directory_version >= node.changed_in

    if not view.is_complete:
        return []
    leaving = view.directory.in_state(State.LEAVING)
    return [node for node in leaving if all(has_released(group, node) for group in view.groups.values())]


def is_settled(view: View, planned: Iterable[PlannedMove]) -> bool:
    """Return whether no node is leaving, no move remains, and every live node has current copies of its groups.

    A move is finished only when its epoch has decided an entry. Until then, the group may need its former voters.
    """
    if any(planned) or view.starting or view.directory.in_state(State.LEAVING) or not view.is_complete:
        return False
    for group in view.groups.values():
        if len(group.voters) != view.wanted_voters(group):  # A new cluster has no plan until it stores a directory.
            return False
        has_decided_in_epoch = group.newest.decided_through > group.newest.epoch_began
        if group.leader is None and not has_decided_in_epoch:
            return False
        holders = view.live if group.number == SYSTEM_GROUP else group.voters & view.live.keys()
        if not all(map(group.is_current, holders)):
            return False
    return True


class _Limits:
    """Counts the copies of the moves that are requested, and decides whether another copy may start.

    Each node sends one large copy and receives one at a time, and only one large copy is for rebalancing.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self._receiving: set[NodeId] = set()
        self._sending: set[NodeId | None] = set()
        self._may_rebalance = True
        self._incoming_bytes = Counter[NodeId]()

    def request_turn(self, move: PlannedMove) -> bool:
        """Return whether a move may start. Unlike the plan, this ignores the space that earlier moves will free.

        If a large copy that is not for rebalancing must wait, this also rules out later large copies for rebalancing.
        """
        group = move.group
        if group.number == SYSTEM_GROUP:
            return True
        for node in move.joining:
            if self._incoming_bytes[node] + group.missing_bytes(node) > self._view.spare_bytes(node):
                return False

        if not _is_large_copy(move):
            return True
        if move.reason.is_rebalancing and not self._may_rebalance:
            return False
        if group.leader in self._sending or not self._receiving.isdisjoint(move.joining):
            if not move.reason.is_rebalancing:  # Rebalancing must not take the turn of a repair.
                self._may_rebalance = False
            return False
        return True

    def count(self, move: PlannedMove) -> None:
        """Record a move that is requested."""
        self._incoming_bytes.update({node: move.group.missing_bytes(node) for node in move.joining})
        if _is_large_copy(move):
            self._receiving |= move.joining
            self._sending.add(move.group.leader)
            if move.reason.is_rebalancing:
                self._may_rebalance = False


def _is_large_copy(move: PlannedMove) -> bool:
    return bool(move.joining) and move.group.number != SYSTEM_GROUP and move.group.size_bytes > SMALL_SHARD_BYTES
