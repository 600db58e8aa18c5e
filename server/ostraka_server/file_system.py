"""The file system calls that differ between Linux and macOS. Every function blocks and raises OSError."""

from __future__ import annotations

import errno
import fcntl
import os

_UNSUPPORTED = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL})


def sync(descriptor: int) -> None:
    """Make a file or directory durable, with all of its metadata.

    On macOS, `fsync` leaves the data in the drive's volatile cache, so this uses F_FULLFSYNC. It falls back to `fsync`
    only if the file system lacks that call. After any other error, `fsync` could succeed although the data is lost.
    """
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Make a file's contents durable, with the metadata that is needed to read them."""
    if hasattr(os, "fdatasync") and not hasattr(fcntl, "F_FULLFSYNC"):
        os.fdatasync(descriptor)
    else:
        sync(descriptor)


def sync_directory(path: os.PathLike[str]) -> None:
    """Make the creation, renaming and removal of a directory's entries durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync(descriptor)
    finally:
        os.close(descriptor)


def allocate(descriptor: int, size: int) -> None:
    """Extend an empty file to `size` zero bytes, and reserve their space where `posix_fallocate` exists.

    On macOS the file is sparse, so a full disk is reported by a later write instead.
    """
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, 0, size)
    else:
        os.ftruncate(descriptor, size)


def is_disk_full(error: BaseException | None) -> bool:
    """Return whether a full disk or an exhausted quota has caused an error, directly or through other errors."""
    if error is None:
        return False
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        return True
    if getattr(error, "sqlite_errorname", "") in ("SQLITE_FULL", "SQLITE_IOERR_SHMSIZE"):
        return True
    return is_disk_full(error.__cause__)
