"""The files of a store that is open, as a part of the node's `FilesInUse`."""

import os
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ostraka._util import presence
from ostraka_server.replica.disk.files_in_use import FilesInUse, OpenFile
from ostraka_server.replica.disk.store.errors import FileLost

_WAL_MAGIC = b"\x37\x7f\x06"
"""The first bytes of a WAL that is not empty (sqlite.org/fileformat2.html, section 4.1)."""


class WatchedFiles:
    """The database and the WAL of one store, from the opening of its connections until `release`.

    The database is judged only by its attributes, because closing a descriptor of it would release SQLite's POSIX
    locks. That suffices, because only a checkpoint can extend it again, and each checkpoint follows a check.
    """

    def __init__(self, in_use: FilesInUse, path: Path) -> None:
        """Watch the files that SQLite has just opened. Raises OSError."""
        wal_path = Path(f"{path.resolve() if presence.is_symlink(path) else path}-wal")  # SQLite follows the link.
        status = path.stat()
        self.wal_descriptor = os.open(wal_path, os.O_RDWR)
        """A descriptor of the WAL, which has no POSIX locks. It works even if the file was moved or deleted."""
        self._close_wal = weakref.finalize(self, os.close, self.wal_descriptor)

        self._database = OpenFile(in_use, path, status)
        self._wal = OpenFile(in_use, wal_path, os.fstat(self.wal_descriptor), _WalHeader(self.wal_descriptor).is_intact)

    @property
    def is_lost(self) -> bool:
        """Whether a file was lost at its last check. This does not block."""
        return bool(self._database.loss or self._wal.loss)

    @property
    def is_overwritten(self) -> bool:
        """Whether a file has lost contents, so that a checkpoint could only spread the damage."""
        return self._database.is_overwritten or self._wal.is_overwritten

    def check(self) -> None:
        """Look at both files now."""
        self._database.check()
        self._wal.check()

    def require_names(self) -> None:
        """Raise FileLost unless a new connection would find these files."""
        self.check()
        for file in (self._database, self._wal):
            if loss := file.loss:
                raise FileLost(f"{file.path} was {loss}")

    @contextmanager
    def checkpointing(self) -> Iterator[None]:
        """Check both files, and then let SQLite shorten them while the context is active."""
        with self._database.shrinking(), self._wal.shrinking():
            yield

    def release(self) -> None:
        """Stop watching the files, because the store is about to be closed."""
        self._database.release()
        self._wal.release()
        self._close_wal()


class _WalHeader:
    """Notices that a WAL has come to begin with a hole, because SQLite has continued to write an emptied one."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._was_valid = self._is_valid()  # A power loss can leave a WAL without a header, which SQLite ignores.

    def is_intact(self) -> bool:
        """Return False if the WAL has been valid or empty, but now is neither."""
        is_valid = self._is_valid()
        self._was_valid |= is_valid
        return is_valid or not self._was_valid

    def _is_valid(self) -> bool:
        return os.pread(self._descriptor, len(_WAL_MAGIC), 0) in (_WAL_MAGIC, b"")
