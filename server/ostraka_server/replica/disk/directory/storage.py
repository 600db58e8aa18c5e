"""A node's interface to persistent storage and worker threads. The simulator implements it on simulated disks."""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from random import Random
from typing import Protocol

from ostraka._util import presence
from ostraka._util.clock import Clock
from ostraka_server.base.config import Config
from ostraka_server.base.runner import Runner, ThreadRunner
from ostraka_server.replica.disk.directory import rollback_guard
from ostraka_server.replica.disk.directory.data_directory import DataDirectory
from ostraka_server.replica.disk.directory.disk_reserve import FreeSpace, free_bytes
from ostraka_server.replica.disk.directory.watched_log import WatchedLog
from ostraka_server.replica.disk.files_in_use import INSPECTION_INTERVAL_S, FilesInUse
from ostraka_server.replica.disk.held_directory import HeldDirectory
from ostraka_server.replica.disk.log import AcceptorLog, LogConfig
from ostraka_server.replica.disk.log.files import LogDirectory
from ostraka_server.replica.disk.store import ConnectionFactory, FileFactory
from ostraka_server.rules.paxos.formation import Announcement

PEERS_FILE = "peers.json"
CHECKS_FILE = "checks.json"
ACCESS_FILE = "access.json"
EVENTS_FILE = "events.json"

UNREADABLE_ACCESS = "?"
"""Stands for an empty or unreadable access file. It fails to parse, whereas "" would mean the access mode `off`."""


class Record(Protocol):
    """The directory's owner and the recorded progress of cluster formation. The directory is locked until `close`."""

    @property
    def announcement(self) -> Announcement:
        """The most recently recorded step of cluster formation."""

    def record(self, announcement: Announcement) -> None:
        """Durably record a step of cluster formation. This method blocks."""

    def close(self) -> None:
        """Release the lock on the directory."""


class Storage(Protocol):
    """The persistent storage of one node.

    The methods that save a text raise nothing if the write fails, and the old text then remains. A caller that needs to
    know the outcome loads the text again.
    """

    @property
    def path(self) -> Path:
        """The path of the data directory, for use in messages."""

    @property
    def files(self) -> FilesInUse:
        """The files that a start would need, and those of them that are lost."""

    async def watch_files(self, clock: Clock) -> None:
        """Inspect `files` periodically until cancelled. The log must have been opened."""

    def record(self, cluster: str, node: str, groups: Sequence[int], random: Random) -> Record:
        """Open the directory's `Record`, or create it with new replica ids if nothing is stored.

        This method blocks. Raises DirectoryRefused if the directory cannot be used.
        """

    def log(self) -> LogDirectory:
        """Return the directory of the acceptor log."""

    def store(self, group: int) -> ConnectionFactory:
        """Return the factory for connections to a group's store."""

    def seen_logs(self) -> dict[str, int]:
        """Load the log sequence numbers seen from other nodes (see `rollback_guard.py`). This method blocks."""

    def save_seen_logs(self, seen: Mapping[str, int]) -> None:
        """Save the log sequence numbers seen from other nodes. This method blocks."""

    def known_peers(self) -> str:
        """Load the saved directory and addresses (see `known_peers.py`), or return "". This method blocks."""

    def save_known_peers(self, text: str) -> None:
        """Save the directory and the addresses atomically, or fail silently. This method blocks."""

    def checks(self) -> str:
        """Load the state of the replica checks (see `consistency/saved.py`), or return "". This method blocks."""

    def save_checks(self, text: str) -> None:
        """Save the state of the replica checks atomically, or fail silently. This method blocks."""

    def access(self) -> str:
        """Load the newest known access version (see `access/freshness.py`). This method blocks.

        Return "" if none was saved, and `UNREADABLE_ACCESS` if its file is empty or cannot be read.
        """

    def save_access(self, text: str) -> None:
        """Save the access version atomically, or fail silently. This method blocks."""

    def events(self) -> str:
        """Load the events that await recording (see `events/outbox.py`), or return "". This method blocks."""

    def save_events(self, text: str) -> None:
        """Save those events atomically, or fail silently. This method blocks."""

    def free_space(self) -> FreeSpace:
        """Measure each file system that holds the node's files. This method blocks, and may raise OSError."""

    def runner(self, name: str) -> Runner:
        """Create a worker thread (a `Runner`) for one kind of blocking work."""


class FileStorage:
    """A `Storage` that uses files in the data directory, and one thread for each kind of blocking work."""

    def __init__(self, data_dir: Path, in_use: FilesInUse | None = None) -> None:
        self.path = data_dir
        self.files = in_use or FilesInUse()
        self._log: WatchedLog | None = None
        self._record: DataDirectory | None = None

    @cached_property
    def _directory(self) -> HeldDirectory:
        """The data directory, which does not exist until `record` has created it."""
        return HeldDirectory(self.path)

    async def watch_files(self, clock: Clock) -> None:
        runner = self.runner("files")
        try:
            while True:
                await runner.run(self.files.inspect)
                await clock.sleep(INSPECTION_INTERVAL_S)
        finally:
            runner.stop()  # The thread is not joined, so that a file system that hangs does not delay the exit.

    def record(self, cluster: str, node: str, groups: Sequence[int], random: Random) -> DataDirectory:
        record = DataDirectory.open(self.path, cluster=cluster, node=node, groups=tuple(groups), random=random)
        record.watch(self.files)
        self._directory = record.directory
        self._record = record
        return record

    def log(self) -> LogDirectory:
        if self._log is None:
            self._log = WatchedLog(self.path / "log", self.files)
        return self._log

    def store(self, group: int) -> ConnectionFactory:
        return FileFactory(
            self.path / f"group-{group}.db",
            directory=self._directory,
            in_use=self.files,
            on_page_checksums=None if self._record is None else self._record.record_page_checksums,
        )

    def seen_logs(self) -> dict[str, int]:
        return rollback_guard.load(self.path)

    def save_seen_logs(self, seen: Mapping[str, int]) -> None:
        rollback_guard.save(self._directory, seen)

    def known_peers(self) -> str:
        return self._load(PEERS_FILE)

    def save_known_peers(self, text: str) -> None:
        self._save(PEERS_FILE, text)

    def checks(self) -> str:
        return self._load(CHECKS_FILE)

    def save_checks(self, text: str) -> None:
        self._save(CHECKS_FILE, text)

    def access(self) -> str:
        text = self._load(ACCESS_FILE)
        with suppress(OSError):
            if text or not presence.exists(self.path / ACCESS_FILE):
                return text
        return UNREADABLE_ACCESS

    def save_access(self, text: str) -> None:
        self._save(ACCESS_FILE, text)

    def events(self) -> str:
        return self._load(EVENTS_FILE)

    def save_events(self, text: str) -> None:
        self._save(EVENTS_FILE, text)

    def _load(self, name: str) -> str:
        try:
            with open(self._directory.open(name, os.O_RDONLY), encoding="utf-8", errors="replace") as file:
                return file.read()
        except OSError:
            return ""

    def _save(self, name: str, text: str) -> None:
        with suppress(OSError):
            self._directory.write_atomically(name, text)

    def free_space(self) -> FreeSpace:
        data = self._directory.descriptor
        log = data if self._log is None else self._log.directory.descriptor
        data_device = os.fstat(data).st_dev
        log_device = os.fstat(log).st_dev

        # A store can be a symbolic link to yet another file system.
        others = {file.status.st_dev: path for path, file in self.files.watched.copy().items() if file.loss is None}
        linked = [path for device, path in others.items() if device not in (data_device, log_device)]
        for_stores = min([free_bytes(data), *map(free_bytes, linked)])
        return FreeSpace(for_stores, None if log_device == data_device else free_bytes(log))

    def runner(self, name: str) -> ThreadRunner:
        return ThreadRunner(name)


def open_log(config: Config, cluster: int, storage: Storage, *, must_exist: bool) -> AcceptorLog:
    """Open the acceptor log.

    It is created before the initial cluster formation is recorded as started, and must exist from then on.
    """
    return AcceptorLog.open(
        storage.log(),
        f"{cluster:016x}/{config.node}".encode(),
        LogConfig(segment_bytes=config.log.segment_bytes),
        must_exist=must_exist,
    )
