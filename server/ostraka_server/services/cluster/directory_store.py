"""Reads and writes the node directory in the system group, and passes every stored version to the roster."""

from ostraka._util.clock import Clock
from ostraka_server.replica.calls import errors
from ostraka_server.replica.calls.errors import RequestFailed
from ostraka_server.replica.shard.group import Group
from ostraka_server.routing.gateway.system_store import SystemStore
from ostraka_server.rules.membership.directory import DIRECTORY_KEY, LINEAGE_SHIFT, Directory
from ostraka_server.rules.membership.roster import Roster

CHECK_INTERVAL_S = 1.0
"""How often a node looks for a newer directory in its own replica. A Hello usually delivers it sooner."""

_NO_REVISION = 1 << 62
"""A revision that no key has, so that a comparison with it fails."""


class DirectoryStore:
    """The stored node directory. `refresh` and `write` work only on the leader of the system group."""

    def __init__(self, system: Group, roster: Roster, clock: Clock) -> None:
        self._store = SystemStore(system)
        self._roster = roster
        self._clock = clock
        self._stored_version = 0
        """The version of the directory that was last read from the replica."""
        self._stored_revision = 0
        """The revision of the directory's key at that read, or 0 if none is stored."""

    async def run(self) -> None:
        """Adopt the versions that the local replica applies, until cancelled. Every node runs this task."""
        while True:
            self._adopt_applied()
            await self._clock.sleep(CHECK_INTERVAL_S)

    async def refresh(self, deadline: float) -> None:
        """Update the roster with a linearizable read. Raises RequestFailed."""
        try:
            await self._store.read(DIRECTORY_KEY, deadline)
        except RequestFailed:
            raise RequestFailed(errors.change_not_recorded(surely_not_done=True)) from None
        self._adopt_applied()

    async def write(self, directory: Directory, deadline: float) -> bool:
        """Store a directory if its preceding version is still the stored one, or if a recovery has superseded that one.

        Return whether it was stored. Raises RequestFailed with an error that says whether that is still possible.
        """
        self._adopt_applied()
        is_next = directory.version == self._stored_version + 1
        stored_lineage = self._stored_version >> LINEAGE_SHIFT
        is_from_recovery = directory.lineage > stored_lineage
        expected = {DIRECTORY_KEY: self._stored_revision if is_next or is_from_recovery else _NO_REVISION}

        try:
            is_stored = await self._store.compare_and_set(expected, {DIRECTORY_KEY: directory.encode()}, deadline)
        except RequestFailed as failed:
            is_definite = failed.reply.error.detail.surely_not_done
            raise RequestFailed(errors.change_not_recorded(surely_not_done=is_definite)) from None
        self._adopt_applied()
        return is_stored

    async def try_write(self, directory: Directory, deadline: float) -> bool:
        """Like `write`, but return False if the write fails. This is for tasks that retry periodically."""
        try:
            return await self.write(directory, deadline)
        except RequestFailed:
            return False

    def _adopt_applied(self) -> None:
        """Read the directory from the local replica, and pass it to the roster if it has changed."""
        row = self._store.get(DIRECTORY_KEY)
        if row is None or row.version == 0:  # The replica cannot be read, or has no directory.
            return
        if row.mod_revision != self._stored_revision:
            directory = Directory.decode(row.value)
            self._stored_version = directory.version
            self._stored_revision = row.mod_revision
            if directory.node(self._roster.own.id) is not None:  # A copied store may predate this node's admission.
                self._roster.adopt(directory)
