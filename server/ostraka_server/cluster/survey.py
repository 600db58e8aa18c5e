"""Builds this node's view of the cluster for `placement/`, and describes planned moves in the terms of the API."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from math import inf

from ostraka.clock import Clock
from ostraka.v1.cluster_pb2 import ShardMove
from ostraka_server.membership.notices import NoticeBoard
from ostraka_server.membership.roster import Roster
from ostraka_server.placement.moves import PlannedMove
from ostraka_server.placement.view import View, add_progress
from ostraka_server.wire.membership_pb2 import Notices

STARTING_S = 10.0
"""How long a node counts as starting after its admission. It first has to learn of it, and to open its replicas."""


class Survey:
    """Collects what this node knows about the other nodes."""

    def __init__(
        self,
        roster: Roster,
        board: NoticeBoard,
        own_notices: Callable[[], Notices],
        is_reachable: Callable[[str], bool],
        clock: Clock,
    ) -> None:
        self._roster = roster
        self._board = board
        self._own_notices = own_notices
        self._is_reachable = is_reachable
        self._clock = clock
        self._admitted_at = {node.id: -inf for node in roster.directory.nodes}
        roster.listeners.append(self._record_admissions)

    def view(self) -> View:
        """Return the current view, with the current addresses and zones of the nodes."""
        roster, directory = self._roster, self._roster.directory
        nodes = tuple(replace(node, contact=roster.contact(node)) for node in directory.nodes)
        notices = {roster.own.id: self._own_notices()}
        for node in directory.admitted:
            # A broken connection shows that a node is down several seconds before its notices expire.
            if self._is_reachable(node.name) and (posted := self._board.of_node(node.id)) is not None:
                notices.setdefault(node.id, posted)
        recent = {node for node, at in self._admitted_at.items() if self._clock.now() < at + STARTING_S}
        return View(replace(directory, nodes=nodes), notices, recent)

    def _record_admissions(self) -> None:
        for node in self._roster.directory.nodes:
            self._admitted_at.setdefault(node.id, self._clock.now())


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
