"""Interprets the responses to the Status and Nodes RPCs."""

import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ostraka._util.phrases import counted, numbers
from ostraka.errors import (
    ConnectionLost,
    NodeNotReady,
    NoLeader,
    OstrakaError,
    Overloaded,
    PermissionDenied,
    Unauthenticated,
    _shown_as_base,
)
from ostraka.v1.cluster_pb2 import Node, NodesResponse, ReplicaStatus, ShardPlacement, StatusResponse

INIT_COMMAND = "ostraka init"
"""A node in `members` names this in its errors while it has no data and has found no cluster."""


class NodeStatus(NamedTuple):
    """A node's name and client address, with its status or the error that the request raised."""

    node: str
    address: str
    response: StatusResponse | OstrakaError


@_shown_as_base
class NoLink(ConnectionLost):
    """The outcome of a node that responds on its client port, but that the node of a status page has no link to."""


def is_running(outcome: StatusResponse | OstrakaError) -> bool:
    """Return whether a node has responded to a status request, even if it has rejected it."""
    rejections = NodeNotReady | NoLeader | Overloaded | PermissionDenied | Unauthenticated | NoLink
    return not isinstance(outcome, OstrakaError) or isinstance(outcome, rejections)


def without_remedy(message: str) -> str:
    """Return the first half of a node's message "problem: remedy". One node cannot know the remedy for the cluster."""
    without_details = re.sub(r" \([^()]*: [^()]*\)", "", message)  # Their colons do not begin the remedy.
    return without_details.partition(": ")[0]


def linked_nodes(status: StatusResponse) -> set[str]:
    """Return a node's own name, and those of the nodes with which it exchanges messages."""
    return {status.header.node, *(link.node for link in status.links if link.up)}


def admitted(report: NodesResponse) -> list[Node]:
    """Return the nodes that are active or leaving, sorted by name, with n9 before n10."""
    nodes = (node for node in report.nodes if node.state in (Node.ACTIVE, Node.LEAVING))
    return sorted(nodes, key=lambda node: natural_order(node.node))


def natural_order(name: str) -> str:
    """Return a sort key by which n9 precedes n10."""
    return re.sub("[0-9]+", lambda digits: digits[0].zfill(20), name)


def by_name(report: NodesResponse) -> dict[str, Node]:
    """Return the admitted nodes by name. If a node and its replacement share a name, the replacement has it."""
    nodes = admitted(report)
    names = {node.id: node.node for node in nodes}
    replaced = {node.id for node in nodes if node.successor and names.get(node.successor) == node.node}
    return {node.node: node for node in nodes if node.id not in replaced}


def has_only_voters(report: NodesResponse) -> bool:
    """Return whether every admitted node is active and votes in every group, so that placement needs no mention."""
    return not report.moves and all(
        node.state == Node.ACTIVE and node.votes >= report.groups for node in admitted(report)
    )


def reported_leaders(replicas: Iterable[ReplicaStatus]) -> dict[int, str]:
    """Return the leader of each shard according to the replica with the highest ballot that knows one, or else ""."""
    # A later replica overrides the earlier ones of its shard.
    ordered = sorted(replicas, key=lambda replica: (bool(replica.leader_node), replica.ballot_round))
    return {replica.shard: replica.leader_node for replica in ordered}


def is_under_replicated(shard: ShardPlacement) -> bool:
    """Return whether a group has fewer live voters than it should have."""
    return len(shard.live_voters) < shard.wanted_voters


def shortfalls(shards: Iterable[ShardPlacement]) -> dict[str, list[int]]:
    """Return the under-replicated groups by what they lack, such as "2 of 3 replicas available"."""
    found: dict[str, list[int]] = {}
    for shard in sorted(shards, key=lambda shard: len(shard.live_voters)):
        if is_under_replicated(shard):
            lack = f"{len(shard.live_voters)} of {counted(shard.wanted_voters, 'replica')} available"
            found.setdefault(lack, []).append(shard.shard)
    return found


def groups_named(shards: Sequence[int]) -> str:
    """Name groups by their shards, such as "shards 1-3 and the system group". Shard 0 is the system group."""
    ordinary = sorted(set(shards) - {0})
    parts = []
    if ordinary:
        noun = "shards" if len(ordinary) > 1 else "shard"
        parts.append(f"{noun} {numbers(ordinary)}")
    if 0 in shards:
        parts.append("the system group")
    return " and ".join(parts)


def blocked(report: NodesResponse) -> list[int]:
    """Return the groups whose voters cannot change until a node returns or an operator acts."""
    groups = {move.shard for move in report.moves if move.blocked}
    groups |= {shard.shard for shard in report.shards if shard.blocked}
    return sorted(groups)


def is_copying(node: Node, report: NodesResponse) -> bool:
    """Return whether a node is receiving the data of its new replicas."""
    return report.version > 0 and node.reachable and node.copied_bytes < node.total_bytes
