"""Reads and writes the node directory in the system group, and passes every stored version to the roster."""

from __future__ import annotations

from ostraka.clock import Clock
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka.v1.kv_pb2 import Compare
from ostraka_server.cluster import system_group
from ostraka_server.disk.store import DamagedStore
from ostraka_server.membership.directory import DIRECTORY_KEY, LINEAGE_SHIFT, Directory
from ostraka_server.membership.roster import Roster
from ostraka_server.shard.group import Group

CHECK_INTERVAL_S = 1.0
"""How often a node looks for a newer directory in its own replica. A Hello usually delivers it sooner."""


class DirectoryStore:
    """The stored node directory. `refresh` and `write` work only on the leader of the system group."""

    def __init__(self, system: Group, roster: Roster, clock: Clock) -> None:
        self._system = system
        self._roster = roster
        self._clock = clock
        self._key_version = self._stored_version = self._revision = 0
        """The version of the key, the version of the directory and the revision, as last read from the replica."""

    async def run(self) -> None:
        """Adopt the versions that the local replica applies, until cancelled. Every node runs this task."""
        while True:
            self._adopt_applied()
            await self._clock.sleep(CHECK_INTERVAL_S)

    async def refresh(self, deadline: float) -> Reply:
        """Update the roster with a linearizable read, and return the reply to that read, which may hold an error."""
        command = Command()
        command.get.key = DIRECTORY_KEY
        reply = await system_group.execute(self._system, command, deadline)
        self._adopt_applied()
        return reply

    async def write(self, directory: Directory, deadline: float) -> Reply:
        """Store a directory if its preceding version is still the stored one, or if a recovery has superseded that one.

        `txn.succeeded` in the reply says whether it was stored. An error says whether that is still possible.
        """
        command = Command()
        self._adopt_applied()
        stored = self._stored_version
        if directory.version == stored + 1 or directory.version >> LINEAGE_SHIFT > stored >> LINEAGE_SHIFT:
            command.txn.compares.add(key=DIRECTORY_KEY, operator=Compare.EQUAL, version=self._key_version)
        else:
            command.txn.compares.add(key=DIRECTORY_KEY, operator=Compare.LESS, version=0)  # This never holds.
        put = command.txn.then.add().put
        put.key, put.value = DIRECTORY_KEY, directory.encode()
        reply = await system_group.execute(self._system, command, deadline)
        self._adopt_applied()
        return reply

    def _adopt_applied(self) -> None:
        try:
            row = None if self._system.lost else self._system.applier.get(DIRECTORY_KEY)
        except DamagedStore:  # The group has noticed the damage, and requests a snapshot.
            return
        if row is not None and row.mod_revision != self._revision:
            directory = Directory.decode(row.value)
            self._key_version, self._stored_version, self._revision = row.version, directory.version, row.mod_revision
            if directory.node(self._roster.own.id) is not None:  # A copied store may predate this node's admission.
                self._roster.adopt(directory)
