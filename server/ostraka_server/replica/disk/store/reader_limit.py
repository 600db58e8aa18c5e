"""The one limit on the disk space that writes may take while a long reader keeps SQLite's WAL from being reset."""

from typing import Final

from ostraka_server.replica.disk.store.factory import ConnectionFactory

STORE_FACTOR: Final = 4
BYTES_MIN: Final = 256 << 20
"""The limit of a first attempt is this multiple of the store's size, with this minimum.

The duration of a read grows with the store. Meanwhile each put of a random key adds up to about one page to the WAL.
"""


class ReaderLimit:
    """Limits the attempts at one job: a scrub, the copy before a split, or sending a pinned snapshot.

    A fixed limit would keep the job from ever finishing at some rate of writes, so each attempt that exceeds the limit
    doubles it. The job's owner also ends an attempt on a low disk.
    """

    def __init__(self, store: ConnectionFactory) -> None:
        self._store = store
        self._factor = 1

    def check(self, held_bytes: int) -> str:
        """Return the reason why an attempt that holds this much space must end, or "" if it may continue.

        Each call that returns a reason doubles the limit.
        """
        if held_bytes <= self._factor * BYTES_MIN:
            return ""

        file_bytes = self._store.size - self._store.wal_size
        bytes_max = self._factor * max(BYTES_MIN, STORE_FACTOR * file_bytes)
        if held_bytes <= bytes_max:
            return ""

        self._factor *= 2
        return f"the concurrent writes took more than {bytes_max >> 20:,} MiB; the next attempt allows twice as much"

    def reset(self) -> None:
        """Give the next job the limit of a first attempt."""
        self._factor = 1
