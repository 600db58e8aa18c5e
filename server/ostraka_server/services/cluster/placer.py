"""Executes the placement plan: requests the moves that are due, and keeps the node directory up to date."""

import asyncio
import logging
from collections.abc import Container, Mapping, Sequence
from dataclasses import replace

from ostraka._util.clock import Clock
from ostraka._util.waiting import within
from ostraka_server.base.config.sections import Placement
from ostraka_server.base.logging_setup import fields
from ostraka_server.rules.membership.directory import CANCELLED_EPOCH, Directory, NodeRecord, RequestedMove, State
from ostraka_server.rules.membership.notices import NoticeBoard
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.rules.placement.history import MoveHistory
from ostraka_server.rules.placement.moves import (
    CONCURRENT_MOVES_MAX,
    PlannedMove,
    Reason,
    due_moves,
    due_removals,
    failed_requests,
)
from ostraka_server.rules.placement.planner import plan
from ostraka_server.rules.placement.view import GroupView, View
from ostraka_server.services.cluster.directory_store import DirectoryStore
from ostraka_server.services.cluster.survey import Survey
from ostraka_server.wire.membership_pb2 import Move, Observations

IDLE_INTERVAL_S = 1.0
"""The time between two checks while nothing can happen soon."""

BUSY_INTERVAL_S = 0.1
"""The time between two checks while moves are running or about to start."""

WRITE_TIMEOUT_S = 8.0
"""A write that times out in the queue is dropped, so this must outlast the syncs of a slow disk."""

HORIZON = 4 * CONCURRENT_MOVES_MAX
"""How many moves are planned ahead. It exceeds the number that can run, because some must wait for others."""

PIN_S = 3600.0
"""How long balancing skips a shard after an operator has requested a move of it."""

log = logging.getLogger("ostraka.node")


class Placer:
    """A task of the system group's leader. A new leader derives the remaining moves from the directory and notices."""

    def __init__(
        self,
        settings: Placement,
        store: DirectoryStore,
        roster: Roster,
        board: NoticeBoard,
        survey: Survey,
        clock: Clock,
    ) -> None:
        self._settings = settings
        self._store = store
        self._board = board
        self._survey = survey
        self._clock = clock
        self._was_blocked = False
        """Whether the last check found blocked moves, so that they are logged only once."""
        self._wake_up = asyncio.Event()
        roster.listeners.append(self._wake_up.set)

    async def run(self) -> None:
        """Work until cancelled, and then withdraw the requested moves."""
        history = MoveHistory(self._settings)
        try:
            while True:
                self._wake_up.clear()
                is_busy = await self._check(history)
                interval_s = BUSY_INTERVAL_S if is_busy else IDLE_INTERVAL_S
                await within(self._clock, self._clock.now() + interval_s, self._wake_up.wait())
        finally:
            self._publish((), Observations())

    async def _check(self, history: MoveHistory) -> bool:
        """Take the steps that are due, and return whether more are due soon. A failed write is tried again."""
        view = self._survey.view()
        if not view.directory.is_stored:
            if view.can_store_directory:
                first_version = view.directory.with_nodes()
                await self._store.try_write(first_version, self._clock.now() + WRITE_TIMEOUT_S)
            return False

        planned = plan(view, HORIZON)
        moves, abandoned = history.supervise(view, due_moves(view, planned), self._clock.now())
        self._log(view, planned, moves, abandoned)
        self._publish(moves, history.observations)
        await self._update_directory(view, failed_requests(view, planned, abandoned))
        return _expects_steps_soon(view, planned)

    async def _update_directory(self, view: View, failed: Mapping[int, str]) -> None:
        """Remove the released nodes, end the expired drains, cancel the failed requests and forget old ones.

        `failed` maps each group whose requested move has failed to the reason.
        """
        directory = view.directory
        released = due_removals(view)
        undrained = [node for node in directory.admitted if self._drain_has_expired(node)]

        expired = self._expired_requests(view)
        pending = (number for number, group in view.groups.items() if view.pending_request(group))
        cancelled = dict.fromkeys(expired.intersection(pending), "it could not start within an hour")
        cancelled.update(failed)
        requests = _remaining_requests(directory, expired, cancelled)

        if not released and not undrained and requests == directory.requested_moves:
            return
        changed_nodes = [replace(node, drain_ms=0) for node in undrained]
        changed_nodes += [replace(node, state=State.REMOVED, drain_ms=0) for node in released]
        updated = replace(directory, requested_moves=requests).with_nodes(*changed_nodes)
        if not await self._store.try_write(updated, self._clock.now() + WRITE_TIMEOUT_S):
            return

        for number, why in cancelled.items():
            target = view.nodes[view.requests[number].target].name
            log.warning("cancelled a requested move", extra=fields(group=number, to=target, why=why))
        for node in undrained:
            log.info("the drain of a node has expired", extra=fields(node=node.name))
        for node in released:
            log.info("removed a node from the cluster", extra=fields(node=node.name, id=f"{node.id:016x}"))

    def _drain_has_expired(self, node: NodeRecord) -> bool:
        # The age is the time for which the leader has known that version of the directory, so no clocks are compared.
        return node.is_drained and self._survey.age_ms(node.changed_in) >= node.drain_ms

    def _expired_requests(self, view: View) -> set[int]:
        """Return the groups whose requested move is older than `PIN_S`, unless the group is moving now."""
        requests = view.directory.requested_moves
        old = {request.group for request in requests if self._survey.age_ms(request.made_in) >= 1000 * PIN_S}
        return old - view.running.keys()

    def _publish(self, moves: Sequence[Move], observations: Observations) -> None:
        """Put the moves and the observations into this node's notices, from which the groups' leaders learn them."""
        self._survey.publish(observations)
        if list(moves) != list(self._board.requested_moves):
            self._board.requested_moves = moves
            self._board.on_news()

    def _log(
        self, view: View, planned: Sequence[PlannedMove], moves: Sequence[Move], abandoned: Sequence[Move]
    ) -> None:
        for move in moves:
            if move not in self._board.requested_moves:
                voters = ", ".join(voter.node for voter in move.voters)
                why = Reason(move.reason).name.lower()
                log.info("starting a move", extra=fields(group=move.group, to=voters, why=why))

        for move in self._board.requested_moves:
            group = view.groups.get(move.group)
            is_withdrawn = move not in moves and move not in abandoned
            if is_withdrawn and group is not None and group.epoch == move.epoch:  # A finished move ends the epoch.
                log.info("interrupted a move", extra=fields(group=move.group, why=_why_interrupted(group, planned)))

        for move in abandoned:
            details = fields(group=move.group, waited_for=view.groups[move.group].newest.move_waits_for)
            log.warning("abandoned a move that made no progress", extra=details)

        blocked = [move for move in planned if move.obstacle]
        if blocked and not self._was_blocked:
            details = fields(moves=len(blocked), group=blocked[0].group.number, why=blocked[0].obstacle)
            log.warning("some moves are blocked: see `ostraka placement`", extra=details)
        self._was_blocked = bool(blocked)


def _expects_steps_soon(view: View, planned: Sequence[PlannedMove]) -> bool:
    if not planned:  # A leaving node that has no moves left is about to be released.
        return bool(view.directory.in_state(State.LEAVING))
    if view.starting:
        return True
    return any(not move.obstacle and not move.delay for move in planned)


def _remaining_requests(
    directory: Directory, expired: Container[int], cancelled: Container[int]
) -> tuple[RequestedMove, ...]:
    """Return the requested moves that the next directory keeps."""
    remaining = []
    for request in directory.requested_moves:
        if request.group in expired:
            continue
        # A cancelled request remains, because it still keeps balancing away from the shard.
        remaining.append(replace(request, epoch=CANCELLED_EPOCH) if request.group in cancelled else request)
    return tuple(remaining)


def _why_interrupted(group: GroupView, planned: Sequence[PlannedMove]) -> str:
    for move in planned:
        if move.group is group and (move.obstacle or move.delay):
            return move.obstacle or move.delay
    return "it is no longer needed, or one of its nodes is unavailable"
