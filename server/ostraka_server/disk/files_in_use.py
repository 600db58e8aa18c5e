"""Remembers the files that hold a node's data, so that their deletion is noticed. A sync of a deleted file succeeds."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class Inspection(NamedTuple):
    """The state of the files in use."""

    lost: set[Path]
    """The files whose names were deleted, or now belong to other files."""
    permissions: set[tuple[int, int, int]]
    """The distinct modes, owners and groups of the remaining files."""


class FilesInUse:
    """The log segments and the store files of one node. Any thread may use it, and its methods block."""

    def __init__(self) -> None:
        self._inodes: dict[Path, int] = {}

    def add(self, path: Path) -> None:
        """Record a file that has just been opened for writing."""
        with suppress(FileNotFoundError):  # SQLite keeps the WAL of a symbolic link next to its target.
            self._inodes[path] = path.stat().st_ino

    def discard(self, path: Path) -> None:
        """Forget a file. Call this before the node itself deletes or replaces it."""
        self._inodes.pop(path, None)

    def inspect(self) -> Inspection:
        """Look at each file. One that is merely inaccessible is not lost."""
        found = Inspection(set(), set())
        for path, inode in self._inodes.copy().items():
            try:
                status = os.stat(path)
            except (FileNotFoundError, NotADirectoryError):
                found.lost.add(path)
            except OSError:
                continue
            else:
                found.permissions.add((status.st_mode, status.st_uid, status.st_gid))
                if status.st_ino != inode:
                    found.lost.add(path)
        return found
