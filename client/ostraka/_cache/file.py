"""Reads, replaces and deletes a fallback file, which many processes can share. These calls block their thread."""

from __future__ import annotations

import errno
import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Final

from ostraka._cache import file_format
from ostraka._cache.file_format import Contents, Damaged, Foreign, KeyRange, Unusable
from ostraka._cache.saved import SavedState, includes, merged
from ostraka._feed.cursor import Cursor
from ostraka._shared.phrases import duration, exact_size
from ostraka.clock import SystemWallClock

if sys.platform == "win32":
    import msvcrt

    from ostraka._shared.atomic_file import replacing

    _OPEN_FLAGS = os.O_RDONLY | os.O_BINARY
    _LOCK_FLAGS = os.O_WRONLY | os.O_CREAT

    def _lock(descriptor: int) -> None:
        msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)

    def _is_trusted(status: os.stat_result) -> bool:
        return True  # The directory's access control list protects the file.

else:
    import fcntl

    from ostraka._shared.atomic_file_posix import replacing

    _OPEN_FLAGS = os.O_RDONLY | os.O_NONBLOCK  # Opening a named pipe must not wait for a writer.
    _LOCK_FLAGS = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK

    def _lock(descriptor: int) -> None:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)  # Unlike `flock`, this is not inherited by a fork.

    def _is_trusted(status: os.stat_result) -> bool:
        return status.st_uid in (os.geteuid(), 0)


FILE_BYTES_MAX: Final = 64 << 20
"""The size of the largest fallback file."""
MODE: Final = 0o600

_writers: Final[dict[tuple[int, Path], object]] = {}
"""For each process and file, a token of the thread that is writing it. A file lock excludes only other processes."""


class Outcome(Enum):
    """The result of an attempt to save a state."""

    DONE = auto()
    """The file needs nothing more from this state."""
    RECENT = auto()
    """Another process has saved the oldest of the unsaved changes, so the others can wait."""
    BUSY = auto()
    """Another process or thread is writing the file."""


@dataclass(frozen=True)
class Saving:
    """A request to save the state of a copy."""

    position: Cursor
    state: Callable[[], SavedState]
    """Builds the state, which takes time."""
    goal: Cursor | None
    """The position of the oldest change that must be saved now, or None if all entries must be compared."""
    has_had_keys: bool
    """Whether the cluster is known to have had a key in the range."""


def resolved(path: str | os.PathLike[str]) -> Path:
    """Return the absolute path for the argument `fallback_file`. Raises TypeError or ValueError."""
    if not isinstance(path, str | os.PathLike):
        raise TypeError(f"fallback_file must be a path, such as 'settings.cache'; got {path!r:.100}")
    if not os.fspath(path):
        raise ValueError("fallback_file is empty: pass a path, or None for no file")
    return Path(os.path.realpath(os.path.expanduser(path)))  # A server may change its directory after the import.


class FallbackFile:
    """The fallback file of one range of keys. Its methods raise Unusable or OSError."""

    def __init__(self, path: Path, keys: KeyRange) -> None:
        self.path = path
        self.size_bytes = 0
        """The size that the file had when it was last read or written."""
        self._keys = keys
        self._wall = SystemWallClock()

    def read(self) -> SavedState | None:
        """Return the saved state, or None if there is no file."""
        contents = self._contents()
        if contents is None:
            return None
        age_s = max(0, self._wall.unix_ms() - contents.written_ms) // 1000
        return contents.state(origin=f"the fallback file {self.path}, which was written {duration(age_s)} ago")

    def save(self, saving: Saving) -> Outcome:
        """Merge a state into the file, unless another process has done that or is writing the file."""
        # This comes before the lock, so that no lock file is created next to a foreign file.
        contents = self._replaceable_contents()
        if contents is not None and saving.goal is not None and includes(contents.position, saving.goal):
            return Outcome.DONE if includes(contents.position, saving.position) else Outcome.RECENT

        with self._locked() as is_locked:
            if not is_locked:
                return Outcome.BUSY
            self._merge(saving)
        return Outcome.DONE

    def delete(self) -> Outcome:
        """Delete the file, unless it is foreign."""
        with suppress(Foreign):
            self._replaceable_contents()
            self.path.unlink(missing_ok=True)
        return Outcome.DONE

    def _merge(self, saving: Saving) -> None:
        """Replace the file if the state adds something to it. The caller holds the lock."""
        previous = None
        with suppress(Damaged):
            contents = self._contents()
            previous = None if contents is None else contents.state()

        state = saving.state()
        if previous is not None:
            if previous.position.cluster == state.position.cluster:
                state = merged(state, previous)
            elif previous.entries and not saving.has_had_keys:  # An empty replacement must not erase the settings.
                return
            if state.has_same_keys_and_values(previous):
                return

        data = file_format.encode(state, self._wall.unix_ms())
        if len(data) > FILE_BYTES_MAX:
            raise Unusable(f"would be larger than {exact_size(FILE_BYTES_MAX)}, and is not updated: cache fewer keys")
        with replacing(self.path, MODE) as out:
            out.write(data)
        self.size_bytes = len(data)

    def _replaceable_contents(self) -> Contents | None:
        try:
            return self._contents()
        except Damaged:
            return None

    def _contents(self) -> Contents | None:
        try:
            descriptor = os.open(self.path, _OPEN_FLAGS)
        except FileNotFoundError:
            return None

        try:
            status = os.fstat(descriptor)
            if not stat.S_ISREG(status.st_mode):
                raise Foreign("is not a regular file: choose another path")
            if not _is_trusted(status):  # Otherwise any user could plant settings in a shared directory.
                raise Foreign("belongs to another user, and will not be overwritten: give each user its own")
            with open(descriptor, "rb", closefd=False) as file:
                if status.st_size > FILE_BYTES_MAX:
                    file_format.check_magic(file.read(len(file_format.MAGIC)))
                    raise Damaged(f"is larger than {exact_size(FILE_BYTES_MAX)}")
                data = file.read(status.st_size)
        finally:
            os.close(descriptor)

        self.size_bytes = len(data)
        return file_format.decode(data, self._keys) if data else None  # `mktemp` creates an empty file.

    @contextmanager
    def _locked(self) -> Iterator[bool]:
        """Try to exclude all other writers during a block, without waiting. Yield whether that has succeeded."""
        place = os.getpid(), self.path
        token = object()
        if _writers.setdefault(place, token) is not token:
            yield False
            return

        try:
            descriptor = os.open(f"{self.path}.lock", _LOCK_FLAGS, MODE)
            try:
                yield _try_lock(descriptor)
            finally:
                os.close(descriptor)
        finally:
            del _writers[place]


def _try_lock(descriptor: int) -> bool:
    try:
        _lock(descriptor)
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EAGAIN):
            raise
        return False
    return True
