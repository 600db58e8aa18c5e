"""The row sum: a cheaper and weaker row hash, which a replica computes in SQL from its key index.

Row sums are added and encoded like row hashes (`row_hash.py`), and are never stored. Each row contributes three terms:

1. Its CRC-32, which covers the key, the revisions, the version and the CRC-32 of the value, mixed with those numbers.
   A CRC is linear, so changes to several rows would often cancel out in a plain sum of CRCs.
2. The 8-byte words of its key. With the CRC, they reveal a column that was damaged after the CRC had been computed.
3. A hash of its key and its lease id, if it has a lease.

Rows that differ by accident have the same sum with a probability of about 2^-30. The definition is part of the API,
and the server's `disk/store/sums.py` repeats it in SQL.
"""

import struct
from collections.abc import Iterable, Sequence
from typing import Final
from zlib import crc32

from ostraka._protocol import row_hash
from ostraka._protocol.row_hash import RowFields

INNER_PRIME: Final = (1 << 31) - 1
OUTER_PRIME: Final = (1 << 40) - 87
"""The moduli of the mixing, which keep products and sums within SQLite's integers.

With only one modulus, the term would be a polynomial of low degree, which still cancels out over consecutive keys.
"""

WORD_BYTES: Final = 8

_pack_numbers: Final = struct.Struct(">QQQ4s").pack


def sum_rows(rows: Iterable[RowFields]) -> int:
    """Return the row sum of a set of rows."""
    return sum_checksummed(
        [
            (key, row_hash.checksum(value), created, modified, version, lease)
            for key, value, created, modified, version, lease in rows
        ]
    )


def sum_checksummed(rows: Sequence[RowFields]) -> int:
    """Return the row sum of rows whose values have been replaced by their `row_hash.checksum`."""
    total = 0
    for key, checksum, created, modified, version, _ in rows:
        crc = crc32(key + _pack_numbers(created, modified, version, checksum))
        numbers = crc + int.from_bytes(checksum) + created + modified + version
        total += ((numbers * crc) % INNER_PRIME * crc) % OUTER_PRIME

    padded_keys = b"".join([key + bytes(-len(key) % WORD_BYTES) for key, _, _, _, _, _ in rows])
    attachments = [(key, lease) for key, _, _, _, _, lease in rows if lease]
    return row_hash.combine(total, sum_words(padded_keys), sum_leases(attachments))


def sum_words(keys: bytes) -> int:
    """Return the sum of the words of concatenated keys, each of which is padded to whole words with zero bytes."""
    return sum(struct.unpack_from(f"<{len(keys) // WORD_BYTES}Q", keys))


def sum_leases(attachments: Iterable[tuple[bytes, int]]) -> int:
    """Return the sum of the hashes of pairs of a key and its lease id."""
    return row_hash.hash_rows((key, b"", 0, 0, 0, lease) for key, lease in attachments if lease)
