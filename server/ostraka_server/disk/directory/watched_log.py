"""The directory of a running node's log, which keeps working after another program has deleted its files."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from ostraka_server.disk.files_in_use import FilesInUse
from ostraka_server.disk.log.files import File, PosixDirectory, PosixFile

HELD_MAX = 64
"""The number of segments that are kept open. That is 4 GiB of log by default, and takes few of the descriptors."""


class WatchedLog(PosixDirectory):
    """Records each file in `FilesInUse`, and keeps it open until the log removes it, because that may be the last copy.

    The log itself opens an older segment only to read it, and a node stops if its log fails.
    """

    def __init__(self, path: Path, in_use: FilesInUse) -> None:
        super().__init__(path)
        self._in_use = in_use
        self._known: set[str] = set()
        self._held: dict[str, int] = {}
        """A descriptor for each name."""

    def create(self, name: str, size: int) -> File:
        self._restore_directory()
        file = super().create(name, size)
        self._watch(name)
        return file

    def open(self, name: str) -> File:
        if name in self._held:
            return PosixFile(os.dup(self._held[name]))
        file = super().open(name)
        if name not in self._known:
            self._watch(name)
        return file

    def rename(self, old: str, new: str) -> None:
        self._forget(old)
        self._forget(new)
        super().rename(old, new)
        self._watch(new)

    def remove(self, name: str) -> None:
        self._forget(name)
        with suppress(FileNotFoundError):
            super().remove(name)

    def sync(self) -> None:
        self._restore_directory()
        super().sync()

    def _restore_directory(self) -> None:
        """Create the directory if it was deleted. A start still notices that segments or identity.json are missing."""
        self._path.mkdir(mode=0o700, parents=True, exist_ok=True)

    def _watch(self, name: str) -> None:
        self._known.add(name)
        self._in_use.add(self._path / name)
        if len(self._held) < HELD_MAX:
            self._held[name] = os.open(self._path / name, os.O_RDWR | os.O_CLOEXEC)

    def _forget(self, name: str) -> None:
        self._known.discard(name)
        self._in_use.discard(self._path / name)
        if name in self._held:
            os.close(self._held.pop(name))
