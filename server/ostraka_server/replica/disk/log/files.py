"""The file system interface that the log needs, and its POSIX implementation.

All calls block, no calls are concurrent, and every failure is an OSError.
"""

import os
from pathlib import Path
from typing import Protocol

from ostraka._util import presence
from ostraka_server.base import file_system
from ostraka_server.replica.disk.held_directory import HeldDirectory


class File(Protocol):
    """An open file with random access. A write is readable immediately, but is durable only after a sync."""

    def read(self, offset: int, length: int) -> bytes:
        """Return the bytes in [offset, offset + length), or fewer if the file ends earlier."""

    def write(self, offset: int, data: bytes) -> None:
        """Write `data` at `offset`. Until the next sync, a crash can preserve any subset of the written sectors."""

    def sync(self) -> None:
        """Make all earlier writes durable (fdatasync).

        If this raises, the writes since the last sync may be lost even though they can still be read. A second sync
        would then succeed without saving them.
        """

    def close(self) -> None:
        """Close the file without syncing it."""


class LogDirectory(Protocol):
    """A directory without subdirectories. Changes to its names are durable only after `sync` has returned."""

    def list(self) -> list[str]:
        """Return the names of all files, sorted."""

    def create(self, name: str, size: int) -> File:
        """Create a file of `size` zero bytes and reserve its space. Raises FileExistsError."""

    def open(self, name: str) -> File:
        """Open an existing file. Raises FileNotFoundError."""

    def rename(self, old: str, new: str) -> None:
        """Rename a file, replacing any file named `new`. After a crash, the file has either the old or the new name."""

    def remove(self, name: str) -> None:
        """Delete a file. Raises FileNotFoundError."""

    def sync(self) -> None:
        """Make all earlier creations, renames and removals durable."""

    def is_lost(self, name: str) -> bool:
        """Return whether another program is known to have deleted, replaced or overwritten a file that was opened."""


class PosixFile:
    """A `File` that owns a file descriptor."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    def read(self, offset: int, length: int) -> bytes:
        parts = []
        # Linux reads at most 2 GiB per call, and less if a signal arrives, so loop until the end of the file.
        while length > 0 and (part := os.pread(self.descriptor, length, offset)):
            parts.append(part)
            offset += len(part)
            length -= len(part)
        return b"".join(parts)

    def write(self, offset: int, data: bytes) -> None:
        written = os.pwrite(self.descriptor, data, offset)
        while written < len(data):
            written += os.pwrite(self.descriptor, memoryview(data)[written:], offset + written)

    def sync(self) -> None:
        file_system.sync_data(self.descriptor)

    def close(self) -> None:
        os.close(self.descriptor)


class PosixDirectory:
    """A `LogDirectory` that survives a move. It is created if it is missing, but its parent must exist."""

    def __init__(self, path: Path) -> None:
        if not presence.is_dir(path):
            path.mkdir(mode=0o700)
            file_system.sync_directory(path.parent)
        self.directory = HeldDirectory(path)

    def list(self) -> list[str]:
        return self.directory.list()

    def create(self, name: str, size: int) -> PosixFile:
        descriptor = self.directory.open(name, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            file_system.allocate(descriptor, size)
        except OSError:
            os.close(descriptor)
            raise
        return PosixFile(descriptor)

    def open(self, name: str) -> PosixFile:
        return PosixFile(self.directory.open(name, os.O_RDWR))

    def rename(self, old: str, new: str) -> None:
        self.directory.rename(old, new)

    def remove(self, name: str) -> None:
        self.directory.remove(name)

    def sync(self) -> None:
        self.directory.sync()

    def is_lost(self, name: str) -> bool:
        return False
