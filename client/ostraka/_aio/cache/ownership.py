"""Decides whose fallback files a process trusts, and lets root share them with the owner of their directory.

A server's master process often runs as root, and its workers as the user who owns the cache's directory.

1. A file is trusted if it belongs to this user, to root, or to the owner that the file system gives this user's files.
   Root also trusts the owner of the directory. Otherwise any user could plant settings in a shared directory.
2. Root gives its files to the owner of their directory.
3. Root follows no link that another user could have planted, and gives away no file that has a second name.

On Windows, the directory's access control list protects the files instead.
"""

import os
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

ROOT: Final = 0
LINKS_MAX: Final = 40
"""The number of symbolic links after which a path counts as a loop."""


def without_links(path: Path) -> Path:
    """Return an absolute path without symbolic links. It ends with a link if this process must not follow that."""
    for _ in range(LINKS_MAX):
        path = Path(os.path.realpath(path.parent), path.name)
        try:
            target = path.readlink()
            if _is_root() and {path.lstat().st_uid, path.parent.stat().st_uid} != {ROOT}:
                break
        except OSError:  # The path is not a link.
            break
        path = path.parent / target
    return path


def is_trusted(path: Path, status: os.stat_result) -> bool:
    """Return whether this process may take settings from the file at `path`, which has this status."""
    if sys.platform == "win32" or status.st_uid in (os.geteuid(), ROOT):
        return True
    if _is_root() and status.st_uid == path.parent.stat().st_uid:
        return True

    # A network share may assign one owner to all files, which only a new file shows.
    try:
        with tempfile.TemporaryFile(dir=path.parent) as probe:
            return status.st_uid == os.fstat(probe.fileno()).st_uid
    except OSError:
        return False


def give_to_directory_owner(path: Path, descriptor: int) -> None:
    """If this process is root, give an open, empty file the owner and group of its directory, as far as it can."""
    if sys.platform == "win32" or not _is_root():
        return

    with suppress(OSError):  # A share may reject the change, and then assigns an owner itself.
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            # Both come from one descriptor, because the directory's owner can replace any name in the meantime.
            owner = os.fstat(directory)
            named = os.lstat(path.name, dir_fd=directory)
        finally:
            os.close(directory)

        is_only_name = os.path.samestat(named, os.fstat(descriptor)) and named.st_nlink == 1
        if is_only_name and named.st_size == 0 and named.st_uid != owner.st_uid:
            os.fchown(descriptor, owner.st_uid, owner.st_gid)


def _is_root() -> bool:
    return sys.platform != "win32" and os.geteuid() == ROOT
