"""Adds the observations of all nodes to the log. This is a task of the system group's leader."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from ostraka._util.clock import Clock
from ostraka.v1.exchange_pb2 import Command
from ostraka.v1.kv_pb2 import CompactRequest
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.system_store import SystemStore
from ostraka_server.rules.membership.directory import NodeId
from ostraka_server.rules.membership.roster import Roster
from ostraka_server.services.events.log import HEAD_KEY, EventLog, NoStore, append
from ostraka_server.wire.events_pb2 import Observation

SETTLE_S: Final = 2.0
"""How long a new leader collects observations before its first write, so that it can prefer the earliest observer."""

WRITE_INTERVAL_S: Final = 0.25
WRITE_TIMEOUT_S: Final = 5.0

REVISIONS_KEPT: Final = 250
"""The system group's history is compacted to this many revisions when it has twice as many, whatever the settings."""


class EventWriter:
    """Collects the nodes' batches and writes them. A lost batch does no harm, because its node sends it again."""

    def __init__(self, system: Group, log: EventLog, roster: Roster, clock: Clock) -> None:
        self._system = system
        self._store = SystemStore(system)
        self._log = log
        self._roster = roster
        self._clock = clock
        self.batches: dict[NodeId, Sequence[Observation]] = {}
        """The latest batch of each node. The log may already have its observations."""
        self._arrived = asyncio.Event()

    def receive(self, node: NodeId, batch: Sequence[Observation]) -> None:
        """Keep the oldest pending observations of a node.

        A follower keeps them too, because it may succeed a leader that is stopping and cannot send its own again.
        """
        if batch:
            self.batches[node] = list(batch)
            self._arrived.set()

    async def run(self) -> None:
        """Write until cancelled."""
        await self._clock.sleep(SETTLE_S)
        while True:
            await self._arrived.wait()
            self._arrived.clear()
            batches = self.batches
            self.batches = {}
            with suppress(RequestFailed, NoStore):
                await self._write(batches, self._clock.now() + WRITE_TIMEOUT_S)
            await self._clock.sleep(WRITE_INTERVAL_S)

    async def _write(self, batches: dict[NodeId, Sequence[Observation]], deadline: float) -> None:
        directory = self._roster.directory
        revision, head = self._log.head()
        members = {node.id for node in directory.admitted}
        rows = append(head, batches, members, directory.recoveries)
        if not rows:
            return
        was_written = await self._store.compare_and_set({HEAD_KEY: revision}, rows, deadline)
        if was_written:
            await self._compact_if_due(deadline)

    async def _compact_if_due(self, deadline: float) -> None:
        machine = self._system.machine
        if machine.revision - machine.compact_revision > 2 * REVISIONS_KEPT:
            compact = CompactRequest(revision=machine.revision - REVISIONS_KEPT)
            await self._store.execute(Command(compact=compact), deadline)
