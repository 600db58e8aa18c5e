"""Replaces a file atomically and durably on Linux and macOS, and preserves its mode and owner.

1. A writer writes only to a temporary file that it has created. That file's owner is irrelevant, because a network
   share may assign its own.
2. A writer locks its temporary file. A later writer deletes one that is not locked, which a killed process has left.
3. Only writing, syncing and renaming the file must succeed. A share may lack locks, modes, owners or directory syncs.
"""

import errno
import fcntl
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

assert sys.platform != "win32"

PARTIAL_FILES_MAX: Final = 1000
"""The number of temporary files that one file can have at the same time."""

_NO_DIRECTORY_SYNC: Final = (errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EACCES, errno.EPERM)
"""The errors of a file system that cannot sync directories, and of a directory that can be written but not read."""


@contextmanager
def replacing(file: Path, mode: int | None = None) -> Iterator[BinaryIO]:
    """Provide a temporary file that atomically replaces or creates `file` when the `with` block ends (POSIX only)."""
    previous = None
    if mode is None:
        with suppress(FileNotFoundError):
            previous = file.stat()
        mode = 0o666 if previous is None else 0o600  # Nobody else may open it before it has the previous owner.

    partial, descriptor = _create_partial(file, mode)
    with open(partial, "wb", opener=lambda path, flags: descriptor) as out:
        try:
            if previous is not None:
                _copy_permissions(previous, descriptor)
            yield out
            out.flush()
            os.fsync(descriptor)
            partial.replace(file)
        except BaseException:
            with suppress(OSError):
                partial.unlink()
            raise
    sync_directory(file.parent)


def _create_partial(file: Path, mode: int) -> tuple[Path, int]:
    """Create and lock a temporary file next to `file`, under the first name that no other writer is using."""
    for number in range(1, PARTIAL_FILES_MAX + 1):
        partial = file.with_name(f"{file.name}.partial" if number == 1 else f"{file.name}.{number}.partial")
        with suppress(OSError):
            _delete_if_abandoned(partial)
        try:
            descriptor = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        except FileExistsError:
            continue

        try:
            is_ours = _lock(partial, descriptor)  # Another writer may have taken the new file for an abandoned one.
        except OSError:
            is_ours = True  # Without locks, no other writer deletes the file.
        if is_ours:
            return partial, descriptor
        os.close(descriptor)

    problem = f"{PARTIAL_FILES_MAX:,} temporary files exist next to it: delete the files {file.name}*.partial"
    raise FileExistsError(errno.EEXIST, problem, str(file))


def _delete_if_abandoned(partial: Path) -> None:
    descriptor = os.open(partial, os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        if _lock(partial, descriptor):
            partial.unlink()
    finally:
        os.close(descriptor)


def _lock(path: Path, descriptor: int) -> bool:
    """Lock an open file. Return False if another writer holds the lock, or has renamed or deleted the file."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return os.path.samestat(path.lstat(), os.fstat(descriptor))
    except BlockingIOError, FileNotFoundError:
        return False


def _copy_permissions(previous: os.stat_result, descriptor: int) -> None:
    """Give an open file the previous owner and mode, as far as the user and the file system can."""
    created = os.fstat(descriptor)
    is_same_owner = (created.st_uid, created.st_gid) == (previous.st_uid, previous.st_gid)
    if not is_same_owner:  # A service's sandbox may forbid the call.
        # The group is set separately, because a user may be allowed to change it, but not the owner.
        with suppress(OSError):
            os.fchown(descriptor, -1, previous.st_gid)
        with suppress(OSError):
            os.fchown(descriptor, previous.st_uid, -1)
    with suppress(OSError):
        os.fchmod(descriptor, stat.S_IMODE(previous.st_mode))


def sync_directory(directory: Path) -> None:
    """Make the names in a directory durable, if its file system offers that."""
    try:
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno not in _NO_DIRECTORY_SYNC:
            raise
