"""Opens output files. A regular file is replaced atomically; a pipe or device is written to directly."""

from __future__ import annotations

import errno
import os
import re
import stat
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from typing import BinaryIO

import click

# Paths of descriptors that the shell has already opened. They may refer to a regular file opened for appending.
_OPEN_DESCRIPTOR = re.compile(r"/dev/(stdout|stderr|fd/\d+)|/proc/[\w-]+/fd/\d+")


@contextmanager
def opened(file: Path) -> Iterator[BinaryIO]:
    """Open `file` for writing, or standard output for `-`. Raises ClickException if it cannot be written.

    A regular file is replaced when the `with` block ends, and is left unchanged if the block raises. It keeps its mode
    and owner, and symbolic links to it remain valid.
    """
    if str(file) == "-":
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()  # Detect a full disk before reporting success.
        return
    try:
        with _open_for_append(file) if _is_special(file) else replacing(Path(os.path.realpath(file))) as out:
            yield out
    except BrokenPipeError:
        raise
    except OSError as error:
        # These errors come from the directory, or from a file that is a mount point. The file may still be writable.
        is_irreplaceable = error.errno in (errno.EACCES, errno.EBUSY, errno.EPERM)
        hint = (
            f"; the file cannot be replaced, so try writing to it directly: ostraka dump > {file}"
            if is_irreplaceable
            else ""
        )
        raise click.ClickException(f"cannot write {file}: {error.strerror}{hint}") from error


def is_stream(file: Path) -> bool:
    """Return whether `file` is `-`, a pipe, a device or an open descriptor, instead of a regular file."""
    return str(file) == "-" or _is_special(file)


def _is_special(file: Path) -> bool:
    """Return whether `file` is a pipe, a device or an open descriptor. A missing path counts as a regular file."""
    try:
        return not stat.S_ISREG(file.stat().st_mode) or _OPEN_DESCRIPTOR.fullmatch(str(file)) is not None
    except FileNotFoundError:
        return False


def _open_for_append(file: Path) -> BinaryIO:
    return os.fdopen(os.open(file, os.O_WRONLY | os.O_APPEND), "wb")


def replacing(file: Path, mode: int | None = None) -> AbstractContextManager[BinaryIO]:
    """Return a temporary file that atomically replaces or creates `file` when the `with` block ends.

    If `mode` is None, the file keeps its previous mode and owner. Otherwise it gets `mode`, restricted by the umask. On
    Windows it inherits the permissions of its directory instead. Raises OSError if the file cannot be written.
    """
    if sys.platform != "win32" and find_spec("fcntl") is not None:
        from ostraka.cli.output import files_posix

        return files_posix.replacing(file, mode)
    return _replacing_portably(file, 0o666 if mode is None else mode)


@contextmanager
def _replacing_portably(file: Path, mode: int) -> Iterator[BinaryIO]:
    """Provide a temporary file that atomically replaces `file` when the `with` block ends, without file locks.

    A temporary file that a killed process left behind is not reused.
    """
    partial, out = _new_partial(file, mode)
    try:
        with out:  # Windows cannot rename or remove an open file.
            yield out
            out.flush()
            os.fsync(out.fileno())
        partial.replace(file)
    except BaseException:
        partial.unlink(missing_ok=True)
        raise


def _new_partial(file: Path, mode: int) -> tuple[Path, BinaryIO]:
    """Create and open a temporary file next to `file`, under the first name that is free."""
    for number in count(1):
        partial = file.with_name(f"{file.name}.{number}.partial")
        with suppress(FileExistsError):
            return partial, open(partial, "xb", opener=lambda path, flags: os.open(path, flags, mode))
    raise AssertionError("unreachable: count() never ends")
