"""The interfaces through which the machine reads rows: `Rows` for one state, and `Base` for the checkpoint.

Key ranges are `[start, end)`, keys compare as bytes, and an `end` of None means unbounded.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from enum import Enum
from typing import Final, Protocol

from ostraka_server.base.values import (
    NO_LEASES,
    KeyFilter,
    LeaseIds,
    MachineState,
    PastCursor,
    PastFields,
    PastPart,
    Row,
    RowSum,
    Values,
    Window,
    row_of,
)


def row_put(key: bytes, value: bytes, prev: Row | None, revision: int, lease: int = 0) -> Row:
    """Return the row that a put at `revision` creates. `prev` is the key's previous row, if it existed."""
    if prev is None:
        return row_of((key, value, revision, revision, 1, lease))
    return row_of((key, value, prev.create_revision, revision, prev.version + 1, lease))


class Unknown(Enum):
    """The type of `UNKNOWN`, which a cache or a layer of recent changes returns if it has no information about a key.

    None, in contrast, means that the key is absent. This is an enum with one member so that type checkers can narrow it
    with `is`.
    """

    UNKNOWN = "unknown"


UNKNOWN: Final = Unknown.UNKNOWN


class Rows(Protocol):
    """Read access to a shard's keys and values: as they are now, at a past revision, or as a transaction sees them."""

    def get(self, key: bytes) -> Row | None:
        """The row of `key`, if it exists."""

    def scan(
        self, start: bytes, end: bytes | None, *, values: Values, descending: bool = False
    ) -> AbstractContextManager[Iterator[Row]]:
        """Provide a lazy iterator over the rows of the range. Values are empty unless `values` is set.

        Nothing may be written until the context exits.
        """

    def count(self, start: bytes, end: bytes | None) -> int:
        """Count the keys in the range."""

    def window(
        self, start: bytes, end: bytes | None, keys_max: int, bytes_max: int, *, values: Values, descending: bool
    ) -> Window | None:
        """Return the first part of the range that has about `keys_max` keys or `bytes_max` bytes to examine.

        `scan` and `count` are cheap within it, except at a past revision (see `walk.py`). The result is None if the
        call has instead indexed some unflushed changes, and must be repeated.
        """

    def now(self) -> float:
        """Return the time in seconds. It may decide where a read pauses, but never its result."""


class Base(Protocol):
    """Read access to a shard's checkpoint: the rows and metadata records that have been written to disk.

    Only the machine's thread calls these methods. Another thread may write the next checkpoint concurrently, but each
    call sees one consistent checkpoint. An exception leaves the machine unusable and stops the node.
    """

    cold_batches: int
    """For how many more batches `prefetch` uses threads. It is 0 unless lookups wait for a slow disk."""

    def prefetch(self, keys: Sequence[bytes]) -> Iterator[dict[bytes, Row | None]]:
        """Yield what `get` would return for some of the distinct `keys`, in parts of a bounded size.

        This never fails. A row that cannot be read is left out.
        """

    def get(self, key: bytes) -> Row | None:
        """The row of `key`, if it exists."""

    def window(
        self,
        start: bytes,
        end: bytes | None,
        keys_max: int,
        bytes_max: int,
        *,
        values: Values,
        descending: bool = False,
    ) -> Window:
        """Return the first part of the range that has about `keys_max` keys or `bytes_max` bytes to read."""

    def scan(
        self,
        start: bytes,
        end: bytes | None,
        *,
        values: Values,
        descending: bool = False,
        leases: LeaseIds = NO_LEASES,
        through: int | None = None,
        key_filter: KeyFilter | None = None,
    ) -> AbstractContextManager[Iterator[Sequence[Row]]]:
        """Provide a lazy iterator over the checkpoint's rows in [start, end), in non-empty batches.

        Values are empty unless `values` is set. The rows get their lease ids from `leases`. Rows that were written
        after the revision `through` are skipped, and so are those that `key_filter` does not select.
        """

    def count(self, start: bytes, end: bytes | None) -> tuple[int, int]:
        """Return the number of keys in [start, end), and the last log slot that the checkpoint includes (or 0)."""

    def get_at(self, key: bytes, revision: int) -> Row | None:
        """The row of `key` as of `revision`, if it existed then."""

    def past_at(
        self,
        start: bytes,
        end: bytes | None,
        revision: int,
        after_run: int,
        *,
        values: Values,
        descending: bool = False,
    ) -> PastPart | None:
        """Return the first old versions in the range that were current at `revision`, from the next run.

        That is the first run after `after_run`. Return None if there is none. A flush may merge runs into a later one.
        """

    def count_written(self, start: bytes, end: bytes | None, through: int) -> tuple[int, MachineState]:
        """Return the number of rows in the range that were written by a revision, and the checkpoint's state."""

    def sum_written(
        self, start: bytes, end: bytes | None, through: int | None, without: Sequence[bytes], leases: LeaseIds
    ) -> tuple[RowSum, MachineState]:
        """Return the row sum of the rows that `scan` finds in a window, and the checkpoint's state.

        The keys in `without` are left out. They must be distinct, and within the window.
        """

    def scan_written(
        self, start: bytes, end: bytes | None, after: int, through: int
    ) -> AbstractContextManager[Iterator[Sequence[Row]]]:
        """Provide a lazy iterator over batches of the rows in a range that were written in `(after, through]`."""

    def past_changed(
        self,
        start: bytes,
        end: bytes | None,
        after: int,
        through: int,
        cursor: PastCursor | None,
        ended_by: int | None = None,
        values_after: int = 0,
    ) -> tuple[Sequence[PastFields], PastCursor | None]:
        """Return some of the old versions in a range that were written or ended in `(after, through]`, in any order.

        Pass None as the first cursor, and then the returned one until that is None. A version may be returned twice.
        Versions that ended after the revision `ended_by` may be omitted. Those that were written by the revision
        `values_after` may lack their values.
        """

    def log_span(self, after: int) -> int | None:
        """Return None if `logged` cannot list the rows that were written after the revision `after`.

        Otherwise each such version is in the change log, or has ended at most the returned number of revisions later.
        """

    def logged(
        self, start: bytes, end: bytes | None, after: int, through: int, cursor: int | None
    ) -> tuple[Sequence[Row], int | None] | None:
        """Return the next rows of the change log in a range and in `(after, through]`, and a cursor as above.

        Return None if that part of the log cannot be relied on.
        """

    def find(self, keys: Sequence[bytes], leases: LeaseIds) -> Sequence[Row]:
        """Return the rows of those `keys` that exist, without their values and with the lease ids in `leases`."""

    def value_sizes(self, keys: Sequence[bytes]) -> Mapping[bytes, int]:
        """Return the length of the value of each key, without reading the values. The keys must exist."""

    def missing(self, key: bytes) -> Exception:
        """Return the exception that reports the loss of a version of `key`, which the checkpoint must have."""

    def records(self) -> Mapping[bytes, bytes]:
        """Return all metadata records (the machine's state other than rows), by name."""
