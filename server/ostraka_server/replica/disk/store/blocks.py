"""Packs the old versions of keys into blocks. Each block is one row of the SQLite table `past`.

Every overwrite adds an old version to the store, and few of them are ever read. Storing each as its own table row
would cost several times more CPU in SQLite and Python than all other work on them.

Rule 1: The versions in a block are sorted by key and then by end revision, which is the revision that replaced or
deleted the version. The last version identifies the block.
Rule 2: The CRC of a block covers its content, its identifying version and its run, which is the sorted sequence of
blocks that it belongs to (see `past.py`). A verification therefore does not have to unpack the block.
Rule 3: The lease ids of the versions are an optional last column. A block in which no version has a lease omits it, and
then has the same bytes as in a release without that column.
"""

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, chain
from operator import itemgetter
from struct import Struct
from typing import Any, Final

from zlib_ng.zlib_ng import crc32

from ostraka_server.base.values import KEY, LEASE, VALUE, VERSION, PastFields
from ostraka_server.replica.disk.store.errors import DamagedStore
from ostraka_server.replica.disk.store.statements import rows_to_reach

BLOCK_ROWS_MAX: Final = 64
"""The maximum number of old row versions in a block.

More would not speed up a flush, and a point read has to decode a whole block.
"""

BLOCK_BYTES_MAX: Final = 16 << 10
"""The size at which a block of old row versions ends. Its last row may exceed this."""

COLUMNS: Final = "run, key, end_revision, rows, block, crc"
"""The columns of the SQLite table `past`, which holds old row versions, in the order that `encode` and `Block` use."""

POSITION: Final = slice(0, 3)
ROWS: Final = 3
DATA: Final = 4
CRC: Final = 5
"""The indexes in `COLUMNS` of a block's primary key, its number of versions, its packed content and its CRC."""

REFERENCE: Final = Struct(">qII")
"""The value of a version that references a row of the table `version`: its id, size and value CRC (`versions.py`)."""

REFERENCED_BYTES_MAX: Final = 1 << 20
"""The size of the referenced values at which a block ends, so that reading all its versions remains a short step."""

_LEASE: Final = itemgetter(LEASE)
_pack_numbers: Final = Struct(">qqII").pack

ROW_BYTES: Final = 40
"""The bytes that an old row version takes in its packed block, in addition to its key and value."""

_CELL_BYTES: Final = 40
"""An upper bound on SQLite's overhead for storing a block, apart from the block and its last key."""


def divide(rows: Sequence[PastFields], page_bytes: int) -> Iterator[Sequence[PastFields]]:
    """Divide old row versions, sorted by key and end revision, into blocks that suit pages of `page_bytes`."""
    # A block often takes less than half of the rows that were examined for it, so the others keep their sizes.
    sizes: list[int] = []
    referenced_sizes: list[int] = []
    first = 0
    while first < len(rows):
        block = rows[first : first + BLOCK_ROWS_MAX]
        unmeasured = block[len(sizes) :]
        sizes += [ROW_BYTES + len(row[KEY]) + len(row[VALUE]) for row in unmeasured]
        referenced_sizes += _referenced_bytes(unmeasured)
        if sum(referenced_sizes) >= REFERENCED_BYTES_MAX:
            block = block[: rows_to_reach(referenced_sizes, REFERENCED_BYTES_MAX)]

        lease_bytes = _lease_column(1).size if any(map(_LEASE, block)) else 0
        running_sizes = list(accumulate([size + lease_bytes for size in sizes] if lease_bytes else sizes))
        count = min(bisect_left(running_sizes, BLOCK_BYTES_MAX) + 1, len(block))

        # Rows that would begin another overflow page are left to the next block, unless no row would remain.
        overhead = _CELL_BYTES + len(block[count - 1][KEY])
        filling_bytes = _filling_bytes(running_sizes[count - 1] + overhead, page_bytes) - overhead
        filling_count = bisect_right(running_sizes, filling_bytes, hi=count)
        if filling_count > 0:
            count = filling_count

        yield block[:count]
        first += count
        del sizes[:count], referenced_sizes[:count]


def _referenced_bytes(rows: Sequence[PastFields]) -> list[int]:
    """Return the size of the value that each version references, or 0 for a version that contains its value."""
    # A negative version number marks a `REFERENCE`.
    return [REFERENCE.unpack(row[VALUE])[1] if row[VERSION] < 0 else 0 for row in rows]


def _filling_bytes(cell_bytes: int, page_bytes: int) -> int:
    """Return the largest size up to `cell_bytes` at which a table row leaves no overflow page partly empty.

    SQLite keeps up to 25 % of a page in the B-tree and the rest in whole overflow pages
    (sqlite.org/fileformat2.html, section 1.6).
    """
    local_bytes = (page_bytes - 12) * 64 // 255 - 23
    overflow_bytes = page_bytes - 4
    return min(cell_bytes, cell_bytes // overflow_bytes * overflow_bytes + local_bytes)


def encode(run: int, rows: Sequence[PastFields]) -> tuple[Any, ...]:
    """Pack old row versions into a block, and return its column values for the SQLite table `past`.

    `run` numbers the sorted sequence of blocks that it belongs to. Raises struct.error or TypeError for invalid rows.
    """
    key, *_, end = rows[-1]
    block = _packed(rows)
    return run, key, end, len(rows), block, _crc(run, key, end, len(rows), block)


class Block:
    """A verified block of old row versions. Its rows are addressed by index and decoded on demand."""

    def __init__(self, cells: Sequence[Any], store_name: str) -> None:
        """Load and verify a block from the values of its `COLUMNS`. Raises DamagedStore."""
        check(cells, store_name)
        count = cells[ROWS]
        block = cells[DATA]
        head = _head(count)
        numbers = head.unpack_from(block)

        self._block: bytes = block
        self._created = numbers[:count]
        self._modified = numbers[count : 2 * count]
        self._version = numbers[2 * count : 3 * count]
        self._ended = numbers[3 * count : 4 * count]
        self._offsets = list(accumulate(numbers[4 * count :], initial=head.size))
        """The start of each key and then of each value in the block, followed by the end of the last value."""
        self._indexes = range(count)

        values_end = self._offsets[-1]
        # The lease column follows the values, and is omitted if no version has a lease.
        self._leases = _lease_column(count).unpack_from(block, values_end) if len(block) > values_end else None

    def rows(self) -> Iterator[PastFields]:
        """Return an iterator over all versions in this block."""
        return map(self.row, self._indexes)

    def row(self, index: int) -> PastFields:
        """Decode and return the old row version at `index` of this block."""
        block = self._block
        offsets = self._offsets
        value_index = len(self._indexes) + index  # The values follow all keys.
        return (
            block[offsets[index] : offsets[index + 1]],
            block[offsets[value_index] : offsets[value_index + 1]],
            self._created[index],
            self._modified[index],
            self._version[index],
            self._leases[index] if self._leases else 0,
            self._ended[index],
        )

    def find(self, key: bytes, revision: int) -> PastFields | None:
        """Return the version of `key` that was current at `revision`, or None if it is not in this block of rows."""
        index = bisect_right(self._indexes, (key, revision), key=self._sort_key)
        if index == len(self._indexes) or self._key(index) != key or self._modified[index] > revision:
            return None
        return self.row(index)

    def indexes_at(self, start: bytes, end: bytes | None, revision: int) -> list[int]:
        """Return the indexes of the rows in `[start, end)` that were current at `revision`."""
        return [index for index, modified, ended in self._lifetimes(start, end) if modified <= revision < ended]

    def changed(self, start: bytes, end: bytes | None, after: int, through: int) -> list[PastFields]:
        """Return the rows in `[start, end)` that were written or ended after revision `after`, up to `through`."""
        return [
            self.row(index)
            for index, modified, ended in self._lifetimes(start, end)
            if modified <= through and (after < modified or after < ended <= through)
        ]

    @property
    def first_key(self) -> bytes:
        """The key of the first row."""
        return self._key(0)

    @property
    def last_mod_revision(self) -> int:
        """The revision that wrote the last row."""
        return int(self._modified[-1])

    def _lifetimes(self, start: bytes, end: bytes | None) -> Iterator[tuple[int, int, int]]:
        """Return the index, mod revision and end revision of each row in `[start, end)`."""
        first = 0
        stop = len(self._indexes)
        if self._key(0) < start:
            first = bisect_left(self._indexes, start, key=self._key)
        if end is not None and self._key(stop - 1) >= end:
            stop = bisect_left(self._indexes, end, key=self._key)
        return zip(self._indexes[first:stop], self._modified[first:stop], self._ended[first:stop], strict=True)

    def _sort_key(self, index: int) -> tuple[bytes, int]:
        return self._key(index), self._ended[index]

    def _key(self, index: int) -> bytes:
        return self._block[self._offsets[index] : self._offsets[index + 1]]


def check(cells: Sequence[Any], store_name: str) -> None:
    """Verify the CRC of a block of old row versions. Raises DamagedStore."""
    try:
        if cells[CRC] == _crc(*cells[:CRC]):
            return
    except TypeError, struct.error:  # Corruption can also change the type of a column value.
        pass
    _run, key, _end_revision = cells[POSITION]
    raise DamagedStore(store_name, f"checksum mismatch in the block of old versions that ends at key {key!r:.80}")


def _crc(run: int, key: bytes, end_revision: int, count: int, block: bytes) -> int:
    return crc32(block, crc32(_pack_numbers(run, end_revision, count, len(key)), crc32(key)))


def _packed(rows: Sequence[PastFields]) -> bytes:
    """Encode versions column by column, because zip and struct process that layout fastest."""
    keys, values, *numbers, leases, ended = zip(*rows, strict=True)
    texts = (*keys, *values)
    head = _head(len(rows)).pack(*chain.from_iterable(numbers), *ended, *map(len, texts))
    lease_column = _lease_column(len(rows)).pack(*leases) if any(leases) else b""
    return b"".join((head, *texts, lease_column))


@lru_cache(BLOCK_ROWS_MAX)
def _lease_column(count: int) -> Struct:
    return Struct(f">{count}Q")


@lru_cache(BLOCK_ROWS_MAX)
def _head(count: int) -> Struct:
    """Return the format of the header of a block of old row versions.

    It holds all create revisions, mod revisions, versions and end revisions, and then all key and value lengths.
    """
    return Struct(f">{4 * count}q{2 * count}I")
