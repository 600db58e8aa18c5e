"""Reports all nodes, the voters of all shards and the moves, for the Nodes RPC, the status page and the metrics."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from heapq import nlargest
from typing import NamedTuple

from ostraka.v1 import cluster_pb2 as pb
from ostraka_server.rules.machine.mvcc.stepwise import Steps
from ostraka_server.rules.membership.directory import NodeId, NodeRecord, State
from ostraka_server.rules.membership.roster import Applicant
from ostraka_server.rules.placement.explanations import LOST_NODES, NO_REPLICA, no_quorum
from ostraka_server.rules.placement.leaders import avoided_leaders, displacement
from ostraka_server.rules.placement.moves import PlannedMove, is_settled
from ostraka_server.rules.placement.planner import plan_in_steps
from ostraka_server.rules.placement.view import SYSTEM_GROUP, GroupView, View, add_progress
from ostraka_server.services.cluster.survey import describe_moves

REMOVED_MAX = 32
"""The number of removed nodes that are listed, so that a client can see its removal complete."""

_STATES = {State.ACTIVE: pb.Node.ACTIVE, State.LEAVING: pb.Node.LEAVING, State.REMOVED: pb.Node.REMOVED}


class VoterCount(NamedTuple):
    """How many voters a group has, and how many of them this node can reach."""

    total: int
    live: int


def count_voters(view: View, is_reachable: Callable[[str], bool]) -> dict[int, VoterCount]:
    """Return the voter counts of each known group."""
    reachable = _reachable(view, is_reachable)
    counts = {}
    for number, group in view.groups.items():
        counts[number] = VoterCount(total=len(group.voters), live=len(group.voters & reachable))

    # The voters of a group without notices are known only by name.
    reachable_names = set(view.names(reachable))
    for number, voters in view.unreported.items():
        if voters:
            counts[number] = VoterCount(total=len(voters), live=len(reachable_names.intersection(voters)))
    return counts


def report_nodes(
    view: View, applicants: Iterable[Applicant], is_reachable: Callable[[str], bool]
) -> Steps[pb.NodesResponse]:
    """Return the response to the Nodes RPC, without its header. It describes the time of the first step."""
    directory = view.directory
    applicants = tuple(applicants)  # The caller's collection may change between the steps.
    reachable = _reachable(view, is_reachable)

    moves = yield from plan_in_steps(view)

    # Describing 128 shards takes a step of its own, because callers also build a status report.
    yield
    shards = _describe_shards(view, moves, reachable)
    yield

    response = pb.NodesResponse(
        version=directory.version,
        replication_factor=directory.replication_factor,
        nodes=_describe_admitted(view, moves, reachable),
        moves=describe_moves(view, moves),
        groups=len(view.groups) + len(view.unreported),
        settled=is_settled(view, moves),
        paused=directory.paused,
        suspended=view.suspension,
        shards=shards,
        leader_zones=directory.leader_zones,
    )

    for applicant in applicants:
        if applicant.record.id not in view.nodes:
            node = _describe(applicant.record, pb.Node.PENDING)
            node.reachable = True
            node.problem = applicant.problem
            node.free_bytes = applicant.free_bytes or 0
            response.nodes.append(node)

    removed = nlargest(REMOVED_MAX, directory.in_state(State.REMOVED), key=lambda record: record.changed_in)
    response.nodes.extend(_describe(record, pb.Node.REMOVED) for record in removed)
    return response


def _describe_admitted(view: View, moves: Sequence[PlannedMove], reachable: set[NodeId]) -> list[pb.Node]:
    system = view.groups.get(SYSTEM_GROUP)
    votes = view.votes()
    replicas = Counter(voter for group in view.shards for voter in group.voters)
    leaders = Counter(group.leader for group in view.shards)
    held = _groups_by_holder(view, moves)

    described = []
    for record in view.directory.admitted:
        node = _describe(record, _STATES[record.state])
        groups = held[record.id].values()
        node.reachable = record.id in reachable
        node.dead = record.id in view.dead
        node.votes = votes[record.id]
        node.replicas = replicas[record.id]
        node.leaders = leaders[record.id]
        node.leads_system_group = system is not None and system.leader == record.id
        node.copies = sum(group.is_current(record.id) for group in groups)
        node.copied_bytes, node.total_bytes = add_progress(group.progress(record.id) for group in groups)
        node.free_bytes = view.live[record.id].free_bytes if record.id in view.live else 0
        node.drained = record.is_drained
        drain_left_ms = view.drain_left_ms.get(record.id, record.drain_ms)
        node.drain_left_ms = min(record.drain_ms, drain_left_ms)
        described.append(node)
    return described


def _groups_by_holder(view: View, moves: Sequence[PlannedMove]) -> defaultdict[NodeId, dict[int, GroupView]]:
    """Return the groups that each node stores or is about to receive. Every node stores the system group."""
    held: defaultdict[NodeId, dict[int, GroupView]] = defaultdict(dict)
    for number, group in view.groups.items():
        holders = view.nodes if number == SYSTEM_GROUP else group.voters
        for holder in holders:
            held[holder][group.number] = group
    for move in moves:
        for holder in move.joining:
            held[holder][move.group.number] = move.group
    return held


def _describe_shards(view: View, moves: Sequence[PlannedMove], reachable: set[NodeId]) -> list[pb.ShardPlacement]:
    # The moves are read in reverse, so that each group reports the obstacle of its first move.
    obstacles = {move.group.number: move.obstacle for move in reversed(moves) if move.obstacle}

    # After a recovery has left too few nodes, every group lacks voters, and that shortage is what blocks it.
    wanted_voters_min = view.directory.replication_factor if view.has_lost_nodes else 0
    default_obstacle = LOST_NODES if view.has_lost_nodes else ""

    described = []
    for number, group in view.groups.items():
        has_quorum = 2 * len(group.voters & reachable) > len(group.voters)
        displaced = displacement(view, group)
        described.append(
            pb.ShardPlacement(
                shard=number,
                voters=view.names(group.voters),
                live_voters=view.names(group.voters & reachable),
                leader_node="" if group.leader is None else view.nodes[group.leader].name,
                wanted_voters=max(wanted_voters_min, view.wanted_voters(group)),
                bytes=group.size_bytes,
                blocked=obstacles.get(number, default_obstacle) if has_quorum else no_quorum(view, group, reachable),
                epoch=group.epoch,
                leader_elsewhere=displaced.why,
                leader_pending=displaced.is_pending,
                avoided_leaders=avoided_leaders(view, group),
            )
        )

    described += _describe_unreported(view, reachable)
    return sorted(described, key=lambda placement: placement.shard)


def _describe_unreported(view: View, reachable: set[NodeId]) -> list[pb.ShardPlacement]:
    """Describe the shards that only the routing table knows, because no node has sent a notice for them."""
    names = set(view.names(reachable))
    described = []
    for number, voters in view.unreported.items():
        live = sorted(names.intersection(voters))
        wanted = len(voters) or view.directory.replication_factor
        blocked = "" if live else NO_REPLICA  # The live voters of a new shard report it within moments.
        described.append(
            pb.ShardPlacement(
                shard=number, voters=sorted(voters), live_voters=live, wanted_voters=wanted, blocked=blocked
            )
        )
    return described


def _reachable(view: View, is_reachable: Callable[[str], bool]) -> set[NodeId]:
    """Return the nodes that are in contact with this one.

    A frozen node keeps its connections, so a node must also send notices, unless it is starting.
    """
    connected = {node.id for name, node in view.directory.occupants.items() if is_reachable(name)}
    return connected & {*view.live, *view.starting}


def _describe(record: NodeRecord, state: pb.Node.State.ValueType) -> pb.Node:
    return pb.Node(
        node=record.name,
        id=record.id,
        state=state,
        client_address=record.contact.client_address,
        replica_address=record.contact.replica_address,
        http_address=record.contact.http_address,
        zone=record.contact.zone,
        successor=record.successor,
    )
