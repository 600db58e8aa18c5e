"""Reports the states of all nodes and the progress of a change, for the Nodes RPC, the status page and the metrics."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from heapq import nlargest
from typing import NamedTuple

from ostraka.v1 import cluster_pb2 as pb
from ostraka_server.cluster.survey import describe_moves
from ostraka_server.membership.directory import NodeId, NodeRecord, State
from ostraka_server.membership.roster import Applicant
from ostraka_server.placement.moves import is_settled, plan
from ostraka_server.placement.view import View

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
    return {number: VoterCount(len(g.voters), len(g.voters & reachable)) for number, g in view.groups.items()}


def report_nodes(view: View, applicants: Iterable[Applicant], is_reachable: Callable[[str], bool]) -> pb.NodesResponse:
    """Return the response to the Nodes RPC, without its header."""
    directory, votes, moves = view.directory, view.votes(), plan(view)
    reachable = _reachable(view, is_reachable)
    response = pb.NodesResponse(
        version=directory.version,
        replication_factor=directory.replication_factor,
        moves=describe_moves(view, moves),
        groups=len(view.groups),
        settled=is_settled(view, moves),
    )
    for record in directory.admitted:
        node = _describe(record, _STATES[record.state])
        node.reachable = record.id in reachable
        node.votes = votes[record.id]
        node.copies = sum(group.is_current(record.id) for group in view.groups.values())
        node.copied_bytes, node.total_bytes = view.progress(record.id)
        response.nodes.append(node)
    for applicant in applicants:
        if applicant.record.id not in view.nodes:
            node = _describe(applicant.record, pb.Node.PENDING)
            node.reachable, node.problem = True, applicant.problem
            node.total_bytes = view.progress(applicant.record.id)[1]
            response.nodes.append(node)
    removed = nlargest(REMOVED_MAX, directory.in_state(State.REMOVED), key=lambda record: record.changed_in)
    response.nodes.extend(_describe(record, pb.Node.REMOVED) for record in removed)
    return response


def _reachable(view: View, is_reachable: Callable[[str], bool]) -> set[NodeId]:
    """Return the nodes that are in contact with this one.

    A frozen node keeps its connections, so a node must also send notices, unless it is starting or may run an earlier
    release.
    """
    connected = {node.id for name, node in view.directory.occupants.items() if is_reachable(name)}
    return connected & {*view.live, *view.starting} if view.directory.version else connected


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
