"""Knows whether a start would find the files that a running node uses. Writes and syncs of a lost file succeed.

"Lost files" in `directory/DESIGN.md` has the rules.
"""

import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path

from ostraka_server.replica.disk.held_directory import GONE

INSPECTION_INTERVAL_S = 1.0


class Loss(StrEnum):
    """The kind of change that another program has made. The values complete the sentence "The file was ..."."""

    MISSING = "deleted or moved"
    REPLACED = "replaced"
    OVERWRITTEN = "emptied or overwritten"


class FilesInUse:
    """The files of one node that a start needs. Any thread may use it, and only `inspect` blocks."""

    def __init__(self) -> None:
        self.watched: dict[Path, WatchedFile] = {}
        self.lost: dict[Path, Loss] = {}
        """The files that were lost at their last check. Other threads change it, so iterate only over a copy."""
        self.is_log_in_memory = False
        """Whether the log's directory was deleted, and new segments therefore take memory instead of disk space."""

    def inspect(self) -> None:
        """Check every file, except those that their owners are checking or changing right now."""
        for file in self.watched.copy().values():
            file.check(waits=False)

    def permissions(self) -> set[tuple[int, int, int]]:
        """Return the distinct modes, owners and groups of the files, as of their last checks."""
        statuses = [file.status for file in self.watched.copy().values()]
        return {(status.st_mode, status.st_uid, status.st_gid) for status in statuses}


class WatchedFile:
    """One of the `FilesInUse`, from its construction until `release`. The methods block."""

    def __init__(self, files: FilesInUse, path: Path, status: os.stat_result) -> None:
        self.path = path
        self.status = status
        """The attributes of the file when it was last found intact."""
        self._files = files
        self._lock = threading.Lock()
        """Keeps an outdated result from replacing a newer one, and the owner's own changes from looking like a loss."""
        files.watched[path] = self

    @property
    def loss(self) -> Loss | None:
        """The result of the last check."""
        return self._files.lost.get(self.path)

    def check(self, *, waits: bool = True) -> None:
        """Look at the file now. Without `waits`, do nothing if another thread is busy with it."""
        if self._lock.acquire(blocking=waits):
            try:
                self._check()
            finally:
                self._lock.release()

    def release(self) -> None:
        """Stop watching the file. Call this before the node itself deletes or replaces it."""
        with self._lock:
            if self._files.watched.get(self.path) is self:
                del self._files.watched[self.path]
                self._files.lost.pop(self.path, None)

    def _check(self) -> None:
        if self._files.watched.get(self.path) is not self:
            return

        try:
            status = os.stat(self.path)
            loss = self._find_loss(status)
        except OSError as error:
            if error.errno not in GONE:  # A file that is merely inaccessible is not lost.
                return
            loss = Loss.MISSING

        if loss is None:
            self.status = status
            self._files.lost.pop(self.path, None)
        else:
            self._files.lost[self.path] = loss

    def _find_loss(self, status: os.stat_result) -> Loss | None:
        """Judge the file that has the path now. Raises OSError."""
        raise NotImplementedError


class OpenFile(WatchedFile):
    """A file that the node writes in place. It must keep its inode, and must not shrink."""

    def __init__(
        self, files: FilesInUse, path: Path, status: os.stat_result, has_contents: Callable[[], bool] = lambda: True
    ) -> None:
        """`has_contents` returns whether the file still has what was written to it. It may raise OSError."""
        self._has_contents = has_contents
        self._size_min = status.st_size
        self._change_times_ns = deque[int](maxlen=2)
        """The time of the file's last change at the last two checks. One is too few, because such times are coarse."""
        self.is_overwritten = False
        """Whether contents were destroyed. That is final, even if later writes restore the size."""
        super().__init__(files, path, status)

    @contextmanager
    def shrinking(self) -> Iterator[None]:
        """Check the file, and then let its owner shorten it while the context is active."""
        with self._lock:
            self._check()
            try:
                yield
            finally:
                self._size_min = 0
                self._check()

    def _find_loss(self, status: os.stat_result) -> Loss | None:
        if status.st_ino != self.status.st_ino:
            return Loss.REPLACED

        has_changed = self._change_times_ns.count(status.st_ctime_ns) < 2
        if status.st_size < self._size_min or (has_changed and not self._has_contents()):
            self.is_overwritten = True
        self._size_min = status.st_size
        self._change_times_ns.append(status.st_ctime_ns)
        return Loss.OVERWRITTEN if self.is_overwritten else None
