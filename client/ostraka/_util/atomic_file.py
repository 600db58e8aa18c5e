"""Replaces a file atomically, so that a failed or interrupted write leaves the previous contents."""

import os
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from typing import BinaryIO


def replacing(file: Path, mode: int | None = None) -> AbstractContextManager[BinaryIO]:
    """Return a temporary file that atomically replaces or creates `file` when the `with` block ends.

    If `mode` is None, the file keeps its previous mode and owner. Otherwise it gets `mode`, restricted by the umask. On
    Windows, and on a share that assigns modes or owners, it gets those of its directory or share instead. The temporary
    file's `name` is its path.

    Raises OSError if the file cannot be written.
    """
    if sys.platform != "win32" and find_spec("fcntl") is not None:
        from ostraka._util import atomic_file_posix

        return atomic_file_posix.replacing(file, mode)
    return _replacing_portably(file, 0o666 if mode is None else mode)


def rename_durably(source: Path, target: Path) -> None:
    """Rename a file whose content is durable, so that no later deletion can reach the disk first (POSIX only)."""
    os.replace(source, target)
    if sys.platform != "win32":
        from ostraka._util import atomic_file_posix

        atomic_file_posix.sync_directory(target.parent)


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
        with suppress(OSError):
            partial.unlink()
        raise


def _new_partial(file: Path, mode: int) -> tuple[Path, BinaryIO]:
    """Create and open a temporary file next to `file`, under the first name that is free."""
    for number in count(1):
        partial = file.with_name(f"{file.name}.{number}.partial")
        with suppress(FileExistsError):
            return partial, open(partial, "xb", opener=lambda path, flags: os.open(path, flags, mode))
    raise AssertionError("unreachable: count() never ends")
