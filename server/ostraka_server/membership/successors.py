"""Judges nodes as the next leader of a group, by the node directory and their notices."""

from __future__ import annotations

from collections.abc import Iterable

from ostraka_server.membership.directory import NodeRecord, State
from ostraka_server.membership.notices import NoticeBoard
from ostraka_server.membership.roster import Roster
from ostraka_server.values import ReplicaId
from ostraka_server.wire.membership_pb2 import Notice, Notices


def why_unfit(node: NodeRecord, notices: Notices | None, replica: Notice | None) -> str:
    """Return why a voter should not lead until it returns or an operator acts, or "".

    `notices` are those of the voter's node, and `replica` is the one about the group.
    """
    if node.state is not State.ACTIVE:
        return f"node {node.name} is leaving the cluster"
    if node.is_drained:
        return f"node {node.name} is drained"
    if notices is None:
        return f"node {node.name} is unreachable"
    if notices.is_stopping:
        return f"node {node.name} is stopping"
    if not notices.free_bytes:
        return f"the disk of node {node.name} is full"
    if replica is not None and replica.diverged:
        return f"the replica on node {node.name} has diverged"
    return ""


def rank_successors(roster: Roster, board: NoticeBoard, group: int, voters: Iterable[ReplicaId]) -> list[ReplicaId]:
    """Return the voters that may take over from a leader, the best one first.

    Only a stopping node is left out, because an unfit leader is better than none.
    """
    ranks: dict[ReplicaId, tuple[bool, bool, int]] = {}
    for voter in voters:
        if (node := roster.directory.node(voter)) is None:  # It is newer than this node's directory.
            ranks[voter] = True, False, 0
            continue

        notices = board.of_node(node.id)
        if notices is None or not notices.is_stopping:
            is_unfit = bool(why_unfit(node, notices, board.of_replica(node.id, group)))
            is_slow = notices is not None and notices.is_slow
            ranks[voter] = is_unfit, is_slow, roster.directory.zone_rank(roster.contact(node).zone)
    return sorted(ranks, key=ranks.__getitem__)
