"""Builds this node's view of the cluster for `placement/`, and describes planned moves in the terms of the API."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from ostraka.v1.cluster_pb2 import ShardMove
from ostraka_server.membership.notices import NoticeBoard
from ostraka_server.membership.roster import Roster
from ostraka_server.placement.moves import PlannedMove
from ostraka_server.placement.view import View, add_progress
from ostraka_server.wire.membership_pb2 import Notices


def survey(
    roster: Roster, board: NoticeBoard, own_notices: Callable[[], Notices], is_reachable: Callable[[str], bool]
) -> View:
    """Return the current view, with the current addresses and zones of the nodes.

    A broken connection shows that a node is down several seconds before its notices expire.
    """
    directory = roster.directory
    nodes = tuple(replace(node, contact=roster.contact(node)) for node in directory.nodes)
    notices = {roster.own.id: own_notices()}
    for node in directory.admitted:
        if node.id not in notices and is_reachable(node.name) and (posted := board.of_node(node.id)) is not None:
            notices[node.id] = posted
    return View(replace(directory, nodes=nodes), notices)


def describe_moves(view: View, moves: Iterable[PlannedMove]) -> list[ShardMove]:
    """Convert planned moves to their form in the API. A shard has the same number as its group."""
    described = []
    for move in moves:
        copied, total = add_progress(map(move.group.progress, move.joining))
        described.append(
            ShardMove(
                shard=move.group.number,
                from_nodes=view.names(move.departing),
                to_nodes=view.names(move.joining),
                copied_bytes=copied,
                total_bytes=total,
                waits_for=move.waits_for,
            )
        )
    return described
