"""Half-open key ranges. Keys compare as bytes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

FROM_KEY_ON = b"\0"
"""The `range_end` that selects every key from the start key on."""


class Bounds(NamedTuple):
    """The key range [start, end). An `end` of None means unbounded."""

    start: bytes
    end: bytes | None


def key_bounds(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """Convert an etcd-style key and range end to `[start, end)`. An empty range end selects the single key."""
    if not range_end:
        return key, key + b"\0"  # No key sorts between these two.
    return key, None if range_end == FROM_KEY_ON else range_end


def after_prefix(prefix: bytes) -> bytes | None:
    """Return the first key after all keys with this prefix, or None if there is no such key."""
    head = prefix.rstrip(b"\xff")
    return head[:-1] + bytes((head[-1] + 1,)) if head else None


def enclosing(ranges: Iterable[tuple[bytes, bytes | None]]) -> Bounds | None:
    """Return the smallest range that contains all of the ranges, or None if there are none."""
    columns = list(zip(*ranges, strict=True))
    if not columns:
        return None
    starts, ends = columns
    return Bounds(min(starts), None if None in ends else max(ends))
