"""Opens output files. A regular file is replaced atomically; a pipe or device is written to directly."""

import errno
import os
import re
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

import click

from ostraka._util import presence
from ostraka._util.atomic_file import replacing

# Paths of descriptors that the shell has already opened. They may refer to a regular file opened for appending.
_OPEN_DESCRIPTOR = re.compile(r"/dev/(stdout|stderr|fd/\d+)|/proc/[\w-]+/fd/\d+")


@contextmanager
def opened(file: Path, new_mode: int | None = None) -> Iterator[BinaryIO]:
    """Open `file` for writing, or standard output for `-`. Raises ClickException if it cannot be written.

    A regular file is replaced when the `with` block ends, and is left unchanged if the block raises. It keeps its mode
    and owner, and symbolic links to it remain valid. A new file gets `new_mode`, restricted by the umask.
    """
    if str(file) == "-":
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()  # Detect a full disk before reporting success.
        return
    try:
        mode = None if presence.exists(file) else new_mode
        with _open_for_append(file) if _is_special(file) else replacing(Path(os.path.realpath(file)), mode) as out:
            yield out
    except BrokenPipeError:
        raise
    except OSError as error:
        # These errors come from the directory, or from a file that is a mount point. The file may still be writable.
        is_irreplaceable = error.errno in (errno.EACCES, errno.EBUSY, errno.EPERM)
        message = f"cannot write {file}: {error.strerror}"
        if is_irreplaceable:
            message += f"; the file cannot be replaced, so write to another directory and copy the result to {file}"
        raise click.ClickException(message) from error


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
