"""Chooses the keys at which the shards of a restored cluster start. This module does no I/O."""

from collections.abc import Iterable
from typing import Final

from ostraka._protocol.row_hash import RowFields

SHARDS_MAX: Final = 128
"""The number of shards that a cluster can have."""


def even_boundaries(rows: Iterable[RowFields], size_bytes: int, shards: int) -> list[bytes]:
    """Return the keys that divide `rows`, which are in key order, into at most `shards` parts of similar size.

    `size_bytes` is the total length of their keys and values. No part is empty, so a few large rows yield fewer parts.
    """
    boundaries: list[bytes] = []
    passed_bytes = 0
    part = 0
    for key, value, *_ in rows:
        if part == shards - 1:
            break
        part_of_row = passed_bytes * shards // size_bytes
        if part_of_row > part:
            boundaries.append(key)
            part = part_of_row
        passed_bytes += len(key) + len(value)
    return boundaries
