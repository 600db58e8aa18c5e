"""Tests whether a file is present, for which only "not found" means missing.

The methods of `Path` and the functions of `os.path` return False after any error, so they take an unreadable file or a
failed disk for a missing file. These functions raise OSError instead.
"""

import os
import stat

type AnyPath = str | os.PathLike[str]


def exists(path: AnyPath) -> bool:
    """Return whether a path exists."""
    return _kind_of(path, follow_symlinks=True) is not None


def is_file(path: AnyPath) -> bool:
    """Return whether a path leads to a regular file."""
    return _kind_of(path, follow_symlinks=True) == stat.S_IFREG


def is_dir(path: AnyPath) -> bool:
    """Return whether a path leads to a directory."""
    return _kind_of(path, follow_symlinks=True) == stat.S_IFDIR


def is_symlink(path: AnyPath) -> bool:
    """Return whether a path is a symbolic link."""
    return _kind_of(path, follow_symlinks=False) == stat.S_IFLNK


def _kind_of(path: AnyPath, follow_symlinks: bool) -> int | None:
    try:
        return stat.S_IFMT(os.stat(path, follow_symlinks=follow_symlinks).st_mode)
    except FileNotFoundError, NotADirectoryError:
        return None
