"""Opens output files. A regular file is replaced atomically; a pipe or device is written to directly."""

from __future__ import annotations

import errno
import fcntl
import os
import re
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import BinaryIO

import click

# Paths of descriptors that the shell has already opened. They may refer to a regular file opened for appending.
_OPEN_ALREADY = re.compile(r"/dev/(stdout|stderr|fd/\d+)|/proc/[\w-]+/fd/\d+")


@contextmanager
def opened(file: Path) -> Iterator[BinaryIO]:
    """Open `file` for writing, or standard output for `-`. Raises ClickException if it cannot be written.

    A regular file is replaced when the block ends, and is left unchanged if the block raises. It keeps its mode and
    owner, and symbolic links to it remain valid.
    """
    if str(file) == "-":
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()  # Detect a full disk before reporting success.
        return
    try:
        with _into(file) if _is_no_file(file) else replacing(Path(os.path.realpath(file))) as out:
            yield out
    except BrokenPipeError:
        raise
    except OSError as error:
        # These errors come from the directory, or from a file that is a mount point. The file may still be writable.
        fixed = error.errno in (errno.EACCES, errno.EBUSY, errno.EPERM)
        hint = f"; the file cannot be replaced, so try writing to it directly: ostraka dump > {file}" if fixed else ""
        raise click.ClickException(f"cannot write {file}: {error.strerror}{hint}") from error


def is_stream(file: Path) -> bool:
    """Return whether `file` is `-`, a pipe, a device or an open descriptor, and so has no place for related files."""
    return str(file) == "-" or _is_no_file(file)


def _is_no_file(file: Path) -> bool:
    """Return whether `file` is a pipe, a device or an open descriptor. A missing path counts as a regular file."""
    try:
        return not stat.S_ISREG(file.stat().st_mode) or _OPEN_ALREADY.fullmatch(str(file)) is not None
    except FileNotFoundError:
        return False


def _into(file: Path) -> BinaryIO:
    return os.fdopen(os.open(file, os.O_WRONLY | os.O_APPEND), "wb")


@contextmanager
def replacing(file: Path, mode: int | None = None) -> Iterator[BinaryIO]:
    """Yield a temporary file that atomically replaces or creates `file` when the block ends.

    If `mode` is None, the file keeps its previous mode and owner. Otherwise it gets `mode`, restricted by the umask.
    Raises OSError if the file cannot be written.
    """
    partial, descriptor = _partial(file)
    with os.fdopen(descriptor, "wb") as out:
        try:
            if mode is None:
                _permit_as(file, descriptor)
            else:
                os.fchmod(descriptor, mode & ~_umask())
            yield out
            out.flush()
            os.fsync(descriptor)
            partial.replace(file)
        except BaseException:
            partial.unlink(missing_ok=True)
            raise
    _sync_directory(file.parent)


def _partial(file: Path) -> tuple[Path, int]:
    """Open and lock an empty temporary file next to `file`. Concurrent writers each get their own.

    A temporary file left by a killed process is reused, so that such files do not accumulate.
    """
    for number in count(1):
        partial = file.with_name(f"{file.name}.partial" if number == 1 else f"{file.name}.{number}.partial")
        while (descriptor := _locked(partial)) is not None:
            if _is_still(partial, descriptor):
                os.ftruncate(descriptor, 0)
                return partial, descriptor
            os.close(descriptor)
    raise AssertionError("unreachable: count() never ends")


def _locked(partial: Path) -> int | None:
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


def _is_still(path: Path, descriptor: int) -> bool:
    """Return whether `path` still names the open file. The previous lock holder may have renamed or removed it."""
    try:
        return os.path.samestat(path.lstat(), os.fstat(descriptor))
    except FileNotFoundError:
        return False


def _permit_as(file: Path, descriptor: int) -> None:
    """Copy the mode and, if permitted, the owner of `file` to an open file. Use the default mode if it is missing."""
    try:
        before = file.stat()
    except FileNotFoundError:
        return os.fchmod(descriptor, 0o666 & ~_umask())
    for owner in ((-1, before.st_gid), (before.st_uid, -1)):
        with suppress(PermissionError):
            os.fchown(descriptor, *owner)
    os.fchmod(descriptor, stat.S_IMODE(before.st_mode))


def _umask() -> int:
    umask = os.umask(0o077)
    os.umask(umask)
    return umask


def _sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
