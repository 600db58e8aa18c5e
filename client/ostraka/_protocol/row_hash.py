"""The row hash, which compares the keys of replicas and of backups.

The hash of a set of rows is the sum of the rows' hashes modulo 2^128. It therefore depends neither on their order nor
on shard boundaries, and it can be updated by subtracting an old row and adding a new one. It detects accidental
damage, not deliberate forgery. The definition is part of the backup format and must not change.

A *hash by checksums* is the row hash of the same rows with each value replaced by its CRC-32. A replica computes it
from its key index, without one random read for each value. It is never stored.
"""

import struct
from collections.abc import Iterable
from hashlib import blake2b
from zlib import crc32

SIZE = 16
"""The length of an encoded hash in bytes."""

RowFields = tuple[bytes, bytes, int, int, int, int]
"""A row's key, value, create revision, mod revision, version and lease id. The id is unsigned, and 0 means no lease."""

_MODULUS = 1 << 8 * SIZE
_header = struct.Struct("<QQQQQ").pack


def hash_rows(rows: Iterable[RowFields]) -> int:
    """Return the hash of a set of rows. The hash of no rows is 0."""
    total = 0
    for key, value, created, modified, version, lease in rows:
        encoded = _header(len(key), created, modified, version, lease) + key + value
        total += int.from_bytes(blake2b(encoded, digest_size=SIZE).digest(), "little")
    return total % _MODULUS


def checksum(value: bytes) -> bytes:
    """Return what replaces `value` in a hash by checksums: its CRC-32 as 4 big-endian bytes."""
    return crc32(value).to_bytes(4)


def hash_by_checksums(rows: Iterable[RowFields]) -> int:
    """Return the hash by checksums of a set of rows."""
    return hash_rows(
        (key, checksum(value), created, modified, version, lease)
        for key, value, created, modified, version, lease in rows
    )


def combine(*hashes: int) -> int:
    """Return the hash of the union of disjoint sets of rows. A negated hash removes its rows."""
    return sum(hashes) % _MODULUS


def encode(row_hash: int) -> bytes:
    """Return a hash as it is sent and stored."""
    return row_hash.to_bytes(SIZE, "big")


def decode(encoded: bytes) -> int:
    """Return the hash that `encode` has encoded."""
    return int.from_bytes(encoded, "big")
