"""Executes the changes in the node directory: requests the moves that are due, and then removes the leaving nodes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace

from ostraka.clock import Clock
from ostraka_server.cluster.directory_store import DirectoryStore
from ostraka_server.cluster.node_changes import can_store_directory
from ostraka_server.logging_setup import fields
from ostraka_server.membership.directory import State
from ostraka_server.membership.notices import NoticeBoard
from ostraka_server.membership.roster import Roster
from ostraka_server.placement.moves import due_moves, due_removals, plan
from ostraka_server.placement.view import View
from ostraka_server.shard.transfer import within
from ostraka_server.wire.membership_pb2 import Move

IDLE_INTERVAL_S, BUSY_INTERVAL_S = 1.0, 0.1
"""The time between two checks while no change is in progress, and during a change."""

WRITE_TIMEOUT_S = 1.0

log = logging.getLogger("ostraka.node")


class Placer:
    """A task of the system group's leader. It keeps no state, so a new leader continues where the last one stopped."""

    def __init__(
        self, store: DirectoryStore, roster: Roster, board: NoticeBoard, view: Callable[[], View], clock: Clock
    ) -> None:
        self._store = store
        self._board = board
        self._view = view
        self._clock = clock
        self._wake_up = asyncio.Event()
        roster.listeners.append(self._wake_up.set)

    async def run(self) -> None:
        """Work until cancelled, and then withdraw the requested moves."""
        try:
            while True:
                self._wake_up.clear()
                interval_s = BUSY_INTERVAL_S if await self._check() else IDLE_INTERVAL_S
                await within(self._clock, self._clock.now() + interval_s, self._wake_up.wait())
        finally:
            self._request(())

    async def _check(self) -> bool:
        """Take the steps that are due, and return whether a change is in progress. A failed write is tried again."""
        view, deadline = self._view(), self._clock.now() + WRITE_TIMEOUT_S
        directory = view.directory
        if not directory.version:
            if can_store_directory(view):
                await self._store.write(directory.with_nodes(), deadline)
            return False
        planned = plan(view)
        self._request(due_moves(view, planned))
        if released := due_removals(view):
            removed = (replace(node, state=State.REMOVED) for node in released)
            if (await self._store.write(directory.with_nodes(*removed), deadline)).txn.succeeded:
                for node in released:
                    log.info("removed a node from the cluster", extra=fields(node=node.name, id=f"{node.id:016x}"))
        return bool(planned or directory.in_state(State.LEAVING))

    def _request(self, moves: Sequence[Move]) -> None:
        if list(moves) != list(self._board.requested_moves):
            self._board.requested_moves = moves
            self._board.on_news()
