"""Half-open key ranges. Keys compare as bytes."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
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
    # The result increments the last byte that is below 0xff, and drops the bytes after it.
    head = prefix.rstrip(b"\xff")
    return head[:-1] + bytes((head[-1] + 1,)) if head else None


def enclosing(ranges: Iterable[tuple[bytes, bytes | None]]) -> Bounds | None:
    """Return the smallest range that contains all of the ranges, or None if there are none."""
    columns = list(zip(*ranges, strict=True))
    if not columns:
        return None
    starts, ends = columns
    return Bounds(min(starts), None if None in ends else max(ends))


def prefix_within(prefix: bytes, start: bytes, end: bytes | None) -> Bounds | None:
    """Return the keys of `[start, end)` that have this prefix, or None if there can be none."""
    start = max(start, prefix)
    end = min(filter(None, (end, after_prefix(prefix))), default=None)  # An unbounded end is never the lower one.
    return Bounds(start, end) if end is None or start < end else None


class PrefixMap[T]:
    """Finds the values of all prefixes that a key has, with one binary search."""

    def __init__(self, pairs: Iterable[tuple[bytes, T]]) -> None:
        values: dict[bytes, list[T]] = {}
        for prefix, value in pairs:
            values.setdefault(prefix, []).append(value)
        self._edges = [b""]
        self._values: list[Sequence[T]] = [()]  # Each belongs to the keys from one edge up to the next.

        # The set of matching prefixes changes only at a prefix, or at the first key after it.
        ends = [end for end in map(after_prefix, values) if end is not None]
        matching: list[bytes] = []  # The prefixes of the current edge, shortest first.
        for edge in sorted({*values, *ends}):
            matching = [prefix for prefix in matching if edge.startswith(prefix)]
            if edge in values:
                matching.append(edge)
            self._edges.append(edge)
            self._values.append([value for prefix in reversed(matching) for value in values[prefix]])

    def covering(self, key: bytes) -> Sequence[T]:
        """Return the values of the key's prefixes, starting with the longest."""
        return self._values[bisect_right(self._edges, key) - 1]
