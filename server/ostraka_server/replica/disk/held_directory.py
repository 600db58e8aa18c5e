"""A directory that is used through a descriptor, because its path can come to name another directory, or none."""

import errno
import os
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ostraka_server.base import file_system

GONE = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ESTALE})
"""The error numbers which mean that a name no longer exists."""


class HeldDirectory:
    """The directory that `path` named when this object was created. Every method blocks and raises OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        weakref.finalize(self, os.close, self.descriptor)

    def list(self) -> list[str]:
        """Return the names of all entries, sorted."""
        # Threads that shared a descriptor would share its position too, and so miss entries.
        descriptor = self.open(".", os.O_RDONLY | os.O_DIRECTORY)
        try:
            return sorted(os.listdir(descriptor))
        finally:
            os.close(descriptor)

    def open(self, name: str, flags: int) -> int:
        """Open a file, and return its descriptor. A new file is private."""
        with self._naming(name):
            return os.open(name, flags, 0o600, dir_fd=self.descriptor)

    def stat(self, name: str) -> os.stat_result:
        """Return the attributes of a file."""
        with self._naming(name):
            return os.stat(name, dir_fd=self.descriptor)

    def rename(self, old: str, new: str) -> None:
        """Rename a file, replacing any file named `new`."""
        with self._naming(old):
            os.rename(old, new, src_dir_fd=self.descriptor, dst_dir_fd=self.descriptor)

    def remove(self, name: str) -> None:
        """Delete a file."""
        with self._naming(name):
            os.unlink(name, dir_fd=self.descriptor)

    def discard(self, name: str) -> None:
        """Delete a file if it exists."""
        with ignoring_gone():
            self.remove(name)

    def sync(self) -> None:
        """Make all earlier creations, renames and removals durable."""
        file_system.sync(self.descriptor)

    def write_atomically(self, name: str, text: str) -> None:
        """Replace a file atomically and durably."""
        temporary = f"{name}.new"
        with open(self.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), "w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            file_system.sync(file.fileno())
        self.rename(temporary, name)
        self.sync()

    def check_path(self) -> None:
        """Raise an error unless `path` still names this directory. Call this before SQLite opens a file in it."""
        if not os.path.samestat(os.stat(self.path), os.fstat(self.descriptor)):
            raise FileNotFoundError(errno.ENOENT, "Another directory has taken its place", str(self.path))

    @contextmanager
    def _naming(self, name: str) -> Iterator[None]:
        """Put the whole path into an error, which would otherwise have only the relative name."""
        try:
            yield
        except OSError as error:
            error.filename = str(self.path / name)
            raise


@contextmanager
def ignoring_gone() -> Iterator[None]:
    """End the `with` block quietly if a file or its directory no longer exists."""
    try:
        yield
    except OSError as error:
        if error.errno not in GONE:
            raise
