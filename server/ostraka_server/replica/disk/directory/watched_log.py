"""The directory of a running node's log, which notices the loss of its files and keeps working without them."""

import os
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

from ostraka_server.base import file_system
from ostraka_server.replica.disk.directory.disk_reserve import free_bytes
from ostraka_server.replica.disk.directory.releasing import Releaser
from ostraka_server.replica.disk.files_in_use import FilesInUse, OpenFile
from ostraka_server.replica.disk.held_directory import GONE, ignoring_gone
from ostraka_server.replica.disk.log.files import PosixDirectory, PosixFile
from ostraka_server.replica.disk.log.format import UNFINISHED
from ostraka_server.replica.disk.log.witness import Witness

HELD_MAX = 64
"""The number of segments that are kept open. That is 4 GiB of log by default, and takes few of the descriptors."""


class WatchedLog(PosixDirectory):
    """Adds each segment to `FilesInUse`, and keeps the newest ones open, because they may become the last copy."""

    def __init__(self, path: Path, in_use: FilesInUse) -> None:
        super().__init__(path)
        self._in_use = in_use
        self._watched: dict[str, OpenFile] = {}
        self._held: dict[str, PosixFile] = {}
        self._newest: OpenFile | None = None
        """The segment to which the log appends."""
        self._newest_path = b""
        self._releaser = Releaser()

    def create(self, name: str, size: int) -> PosixFile:
        if free_bytes(self.directory.descriptor) < 2 * size:  # The segment may need the space of the removed ones.
            self._releaser.wait()
        try:
            file = super().create(name, size)
        except OSError as error:
            if error.errno not in GONE:
                raise
            # A new directory would hold a part of a log, and hide that the rest is elsewhere.
            self._in_use.is_log_in_memory = True
            file = PosixFile(file_system.anonymous_file(size))
        self._hold(name, file)
        return self._share(file)

    def open(self, name: str) -> PosixFile:
        if name not in self._watched:  # The log is being recovered.
            self._hold(name, super().open(name))
            self._watch(name)
        if name in self._held:
            return self._share(self._held[name])
        return super().open(name)

    def rename(self, old: str, new: str) -> None:
        assert old == new + UNFINISHED, "the log renames only a segment that it has just created"
        with ignoring_gone():
            super().rename(old, new)
        self._hold(new, self._held.pop(old))
        self._watch(new)

    def remove(self, name: str) -> None:
        if name in self._watched:
            self._watched.pop(name).release()
        self.directory.discard(name)
        if name in self._held:
            self._releaser.release(self._held.pop(name))

    def is_lost(self, name: str) -> bool:
        watched = self._watched[name]
        watched.check()
        return watched.loss is not None

    def _check_newest(self) -> None:
        """Check the name and the size of the segment that has just been synced. Every write waits for this."""
        newest = self._newest
        if newest is None:
            return
        try:
            inode, size = file_system.inode_and_size(self._newest_path)
        except OSError:
            return newest.check()
        if inode != newest.status.st_ino or size != newest.status.st_size:
            newest.check()

    def _hold(self, name: str, file: PosixFile) -> None:
        if len(self._held) >= HELD_MAX:
            self._held.pop(min(self._held)).close()
        self._held[name] = file

    def _watch(self, name: str) -> None:
        path = self.directory.path / name
        has_contents = partial(self._has_contents, name, Witness())
        self._watched[name] = OpenFile(self._in_use, path, os.fstat(self._held[name].descriptor), has_contents)
        if self._newest is None or path > self._newest.path:
            self._newest = self._watched[name]
            self._newest_path = os.fsencode(path)

    def _has_contents(self, name: str, witness: Witness) -> bool:
        # Any thread may call this, so it does not use a held file, which the log's thread may close.
        with closing(super().open(name)) as file:
            return witness.is_intact(file)

    def _share(self, held: PosixFile) -> PosixFile:
        return _CheckedFile(os.dup(held.descriptor), self._check_newest)


class _CheckedFile(PosixFile):
    """A segment that calls `after_sync` before its sync returns, and so before any vote relies on that sync."""

    def __init__(self, descriptor: int, after_sync: Callable[[], None]) -> None:
        super().__init__(descriptor)
        self._after_sync = after_sync

    def sync(self) -> None:
        file_system.sync_data(self.descriptor)
        self._after_sync()
