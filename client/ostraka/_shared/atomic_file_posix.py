"""Replaces a file atomically and durably on Linux and macOS, and preserves its mode and owner."""

from __future__ import annotations

import fcntl
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import BinaryIO

assert sys.platform != "win32"


@contextmanager
def replacing(file: Path, mode: int | None = None) -> Iterator[BinaryIO]:
    """Provide a temporary file that atomically replaces or creates `file` when the `with` block ends (POSIX only)."""
    partial, descriptor = _open_partial(file)
    with open(partial, "wb", opener=lambda path, flags: descriptor) as out:
        try:
            if mode is None:
                _copy_permissions(file, descriptor)
            else:
                # Reading the umask affects the other threads, so a private file does without it.
                is_private = not mode & 0o077
                os.fchmod(descriptor, mode if is_private else mode & ~_umask())
            yield out
            out.flush()
            os.fsync(descriptor)
            partial.replace(file)
        except BaseException:
            partial.unlink(missing_ok=True)
            raise
    sync_directory(file.parent)


def _open_partial(file: Path) -> tuple[Path, int]:
    """Open and lock an empty temporary file next to `file`. Concurrent writers each get their own.

    A temporary file left by a killed process is reused, so that such files do not accumulate.
    """
    for number in count(1):
        partial = file.with_name(f"{file.name}.partial" if number == 1 else f"{file.name}.{number}.partial")
        while (descriptor := _try_lock(partial)) is not None:
            if _is_same_file(partial, descriptor):
                os.ftruncate(descriptor, 0)
                return partial, descriptor
            os.close(descriptor)
    raise AssertionError("unreachable: count() never ends")


def _try_lock(partial: Path) -> int | None:
    """Open and lock `partial`. Return None if another process is writing it or another user owns it."""
    try:
        descriptor = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
    except PermissionError:
        if partial.exists():
            return None
        raise
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.fstat(descriptor).st_uid == os.geteuid():
            return descriptor
    except BlockingIOError:
        pass
    os.close(descriptor)
    return None


def _is_same_file(path: Path, descriptor: int) -> bool:
    """Return whether `path` still names the open file. The previous lock holder may have renamed or removed it."""
    try:
        return os.path.samestat(path.lstat(), os.fstat(descriptor))
    except FileNotFoundError:
        return False


def _copy_permissions(file: Path, descriptor: int) -> None:
    """Give an open file the mode and, if permitted, the owner of `file`.

    If `file` does not exist, the open file gets the default mode for new files.
    """
    try:
        before = file.stat()
    except FileNotFoundError:
        os.fchmod(descriptor, 0o666 & ~_umask())
        return

    created = os.fstat(descriptor)
    if (created.st_uid, created.st_gid) != (before.st_uid, before.st_gid):  # A service's sandbox may forbid the call.
        # The group is set separately, because a user may be allowed to change it, but not the owner.
        with suppress(PermissionError):
            os.fchown(descriptor, -1, before.st_gid)
        with suppress(PermissionError):
            os.fchown(descriptor, before.st_uid, -1)
    os.fchmod(descriptor, stat.S_IMODE(before.st_mode))


def _umask() -> int:
    """Return the umask of the process, which can be read only by replacing it."""
    umask = os.umask(0o077)
    os.umask(umask)
    return umask


def sync_directory(directory: Path) -> None:
    """Make the names in a directory durable."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
