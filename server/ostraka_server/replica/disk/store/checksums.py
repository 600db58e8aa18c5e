"""Checksums that detect corruption of a store. SQLite itself keeps none.

Rule 1: The CRC of a current row covers its key, revisions, version and the separate CRC of its value. A keys-only read
can therefore verify a row without reading the value. Old versions are verified per block of rows (see `blocks.py`).
Rule 2: Every transaction updates the row count and the sum of CRCs of each table, which are stored with the state. A
missing, duplicated or outdated row changes the count or, with probability 1 - 2^-32, the sum.

The checksums protect only against accidents, because anyone who can write the file can forge them.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, repeat
from operator import lt
from struct import Struct
from typing import Any, Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from ostraka_server.base.values import CHECKSUMS, VALUE, Row, Values, row_of
from ostraka_server.replica.disk.store.errors import DamagedStore

BATCH_ROWS: Final = 64
"""The number of rows that are verified together. Larger batches are no faster, and values can be large."""


class Total(NamedTuple):
    """The count and the CRC sum of a set of rows. The sum is exact, because SQLite's integers suffice for 2^31 rows."""

    rows: int = 0
    crcs: int = 0

    def plus(self, other: Total) -> Total:
        """Return the row count and CRC sum with the other rows added."""
        return Total(self.rows + other.rows, self.crcs + other.crcs)

    def minus(self, other: Total) -> Total:
        """Return the row count and CRC sum with the other rows removed."""
        return Total(self.rows - other.rows, self.crcs - other.crcs)


COLUMNS: Final = "key, value, create_revision, mod_revision, version, value_crc, crc"
"""The columns of the table `kv`, which holds the current rows, in the order that `with_crcs` and `checked_row` use."""

KEY_COLUMNS: Final = COLUMNS.replace("value,", "x'',", 1)
"""The SQL column list for a keys-only read of the table `kv`. It selects an empty value instead of the stored one."""

pack_numbers: Final = Struct(">qqqI").pack
"""Encodes the numbers that a row's CRC covers after its key."""


def with_crcs(rows: Iterable[Row]) -> list[tuple[Any, ...]]:
    """Return `rows`, which must not be empty, with their CRCs. Raises TypeError or struct.error for invalid rows."""
    keys, values, *numbers, _leases = zip(*rows, strict=True)
    value_crcs = tuple(map(crc32, values))
    return list(zip(keys, values, *numbers, value_crcs, _crcs(keys, numbers, value_crcs), strict=True))


def checked_row(row: Sequence[Any], store_name: str, *, with_value: bool = True) -> Row:
    """Verify a row, and return it without its CRCs. Raises DamagedStore."""
    key, value, *numbers, value_crc, crc = row
    try:
        intact = crc == crc32(pack_numbers(*numbers, value_crc), crc32(key))
        if intact and (not with_value or crc32(value) == value_crc):
            return row_of((key, value, *numbers, 0))
    except TypeError, struct.error:  # Corruption can also change the type of a column value.
        pass
    raise DamagedStore(store_name, f"checksum mismatch in the row of key {key!r:.80}")


def checked_rows(rows: Iterable[Sequence[Any]], store_name: str, *, values: Values = True) -> Sequence[Row]:
    """Verify the CRCs of one or more rows, and return the rows without them. Raises DamagedStore."""
    columns = list(zip(*rows, strict=True))
    check_columns(columns, store_name, with_value=values is not CHECKSUMS and values)
    if values is CHECKSUMS:
        value_crcs = columns[-2]
        columns[VALUE] = tuple(map(int.to_bytes, value_crcs, repeat(4)))

    # The lease id 0 takes the place of the two CRCs.
    return list(map(row_of, zip(*columns[:-2], repeat(0))))


def check_columns(columns: Sequence[tuple[Any, ...]], store_name: str, *, with_value: bool = True) -> Total:
    """Verify the CRCs of rows, given as one tuple per column, and return their count and CRC sum.

    Raises DamagedStore.
    """
    keys, values, *numbers, value_crcs, crcs = columns
    try:
        intact = tuple(_crcs(keys, numbers, value_crcs)) == crcs
        if intact and (not with_value or tuple(map(crc32, values)) == value_crcs):
            return Total(len(crcs), sum(crcs))
    except TypeError, struct.error:
        pass

    # The rows are checked one by one, so that the error names the damaged key.
    for row in zip(*columns, strict=True):
        checked_row(row, store_name, with_value=with_value)
    raise AssertionError("a batch of rows failed verification, but each of its rows passed")


def check_order(keys: Sequence[Any], store_name: str) -> None:
    """Raise DamagedStore unless a table's keys strictly increase. Otherwise a lookup could miss a row."""
    try:
        if all(map(lt, keys, islice(keys, 1, None), strict=False)):
            return
    except TypeError:  # Corruption can also change the type of a column value.
        pass
    raise DamagedStore(store_name, f"rows are out of order after {keys[0]!r:.80}")


def _crcs(keys: Iterable[bytes], numbers: Iterable[Iterable[int]], value_crcs: Iterable[int]) -> Iterator[int]:
    return map(crc32, map(pack_numbers, *numbers, value_crcs, strict=False), map(crc32, keys), strict=False)


RECORD_COLUMNS: Final = "name, value, crc"
"""The columns of the SQLite table `record`, in the order that `checked_record` expects."""


def record_crc(name: bytes, value: bytes) -> int:
    """Return the CRC-32 of a row of the table `record`."""
    return crc32(value, crc32(name, len(name)))


def checked_record(row: Sequence[Any], store_name: str) -> tuple[bytes, bytes]:
    """Verify a record, and return its name and value. Raises DamagedStore."""
    name, value, crc = row
    try:
        if crc == record_crc(name, value):
            return name, value
    except TypeError:  # Corruption can also change the type of a column value.
        pass
    raise DamagedStore(store_name, f"checksum mismatch in the record {name!r:.80}")
