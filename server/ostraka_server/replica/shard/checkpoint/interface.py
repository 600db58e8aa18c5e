"""The operations of a store that the flusher and the reclaimer use. `disk/store/` implements them.

The methods block, so they run in a worker thread.
"""

from typing import Protocol

from ostraka_server.base.values import Delta
from ostraka_server.replica.disk.store import ReadableImage


class Garbage(Protocol):
    """Measures and removes the rows that a store no longer needs."""

    @property
    def size_bytes(self) -> int:
        """An estimate of the compacted history that has yet to be removed."""

    @property
    def is_sweeping(self) -> bool:
        """Whether a sweep is in progress. It is false between two sweeps, even if the next one is due."""

    @property
    def is_measuring(self) -> bool:
        """Whether `measure` has work to do."""

    def measure(self) -> bool:
        """Count some of the history from before the store was opened. Return whether more remains."""

    def reclaim(self, compact_revision: int, blocks_max: int) -> bool:
        """Delete up to `blocks_max` blocks of compacted row versions. Return whether more remain."""

    def delete_outside(self, start: bytes, end: bytes, rows_max: int) -> bool:
        """Remove up to `rows_max` rows whose keys are not in [start, end). Return whether more remain."""

    def sweep(self, compact_revision: int, start: bytes, end: bytes, rows_max: int) -> bool:
        """Visit up to `rows_max` values, and remove the compacted and foreign ones. Return whether more remain."""


class Trimmer(Protocol):
    """Returns the unused space of a store to the file system."""

    @property
    def has_slack(self) -> bool:
        """Whether `trim` has work to do."""

    @property
    def slack_bytes(self) -> int:
        """The space that `trim` would return."""

    @property
    def wal_bytes(self) -> int:
        """The size of the WAL file."""

    def trim(self, pages_max: int) -> bool:
        """Return up to `pages_max` unused pages. Return whether to call this again."""


class Scrub(Protocol):
    """Verifies a store that is in use."""

    @property
    def progress(self) -> float | None:
        """The share of the work that is done, or None if it is not running."""

    def step(self) -> bool:
        """Start or poll the verification. Return whether more rows remain."""


class Checkpoint(Protocol):
    """The interface for writing to a shard's on-disk store."""

    def write(self, delta: Delta) -> None:
        """Write a batch of a shard's changes to its store atomically. On failure, raise and change nothing."""

    def checkpoint(self) -> int:
        """Sync the store to disk, and return the last log slot that it durably includes."""

    def pin(self) -> ReadableImage | None:
        """Return the store's content for a snapshot, without copying it, or None if that is not possible now."""

    @property
    def garbage(self) -> Garbage: ...

    @property
    def trimmer(self) -> Trimmer: ...

    @property
    def scrub(self) -> Scrub: ...

    @property
    def is_scrubbing(self) -> bool:
        """Whether `scrub` has work to do."""

    @property
    def used_bytes(self) -> int:
        """The size of the store, without its slack."""

    @property
    def index_bytes(self) -> int:
        """An estimate of the pages of the key index that the last `write` has rewritten."""

    @property
    def rows(self) -> int:
        """The number of keys in the store, not counting their old versions."""

    @property
    def past_rows(self) -> int:
        """The number of old (overwritten or deleted) row versions in the store."""

    @property
    def level(self) -> int:
        """The shard's feature level (format version) as of the last write to the store."""
