"""Returns the space of deleted files in small pieces, in the background.

Closing a deleted file frees all its pages and blocks at once. A file system that discards those blocks then delays
every sync on the disk, for up to hundreds of milliseconds.
"""

import os
import threading
from contextlib import closing, suppress

from ostraka._util.clock import block_thread
from ostraka_server.replica.disk.log.files import PosixFile

PIECE_BYTES = 2 << 20
PAUSE_S = 0.01
"""These release 200 MB/s, which is more than a node can write."""


class Releaser:
    """Shortens and closes deleted files, one at a time. Only one thread may call its methods."""

    def __init__(self) -> None:
        self._latest: threading.Thread | None = None

    def release(self, file: PosixFile) -> None:
        """Take over a file whose name has been removed."""
        self._latest = threading.Thread(target=_release, args=(file, self._latest), name="releasing", daemon=True)
        self._latest.start()

    def wait(self) -> None:
        """Return once the space of all files is free."""
        if self._latest is not None:
            self._latest.join()


def _release(file: PosixFile, previous: threading.Thread | None) -> None:
    if previous is not None:
        previous.join()
    with closing(file), suppress(OSError):  # Closing the file frees the rest.
        status = os.fstat(file.descriptor)
        if status.st_nlink:  # Another program has linked or moved the file, and may need its contents.
            return
        for size in reversed(range(PIECE_BYTES, status.st_size, PIECE_BYTES)):
            os.ftruncate(file.descriptor, size)
            block_thread(PAUSE_S)
