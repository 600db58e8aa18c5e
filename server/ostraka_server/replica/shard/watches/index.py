"""An index of key ranges that finds the ranges that contain a key, at a cost that hardly depends on their number.

A single key is looked up directly. Any other range is filed under the longest prefix that all of its keys share. A
lookup tries each prefix length that is in use, and tests only the ranges under the key's own prefixes. At most 256
disjoint ranges can share a prefix, because each of them has to contain keys that differ in the next byte.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Any

from ostraka_server.rules.commands.bounds import after_prefix

type Range = tuple[bytes, bytes | None]
"""The keys `[start, end)`, where an end of None means unbounded."""


class RangeIndex[T]:
    """Holds items, each with a key range. Items with equal ranges are matched together."""

    def __init__(self) -> None:
        self._items: dict[Range, dict[T, None]] = {}
        self._singles: dict[bytes, Range] = {}
        """The ranges of one key, by that key."""
        self._by_prefix: dict[bytes, dict[Range, None]] = {}
        """All other ranges, by their `shared_prefix`."""
        self._lengths: Counter[int] = Counter()
        """The number of ranges under the prefixes of each length."""

    def add(self, keys: Range, item: T) -> None:
        """Add an item."""
        if keys not in self._items:
            self._items[keys] = {}
            if _is_single(keys):
                key, _ = keys
                self._singles[key] = keys
            else:
                prefix = shared_prefix(keys)
                self._by_prefix.setdefault(prefix, {})[keys] = None
                self._lengths[len(prefix)] += 1
        self._items[keys][item] = None

    def remove(self, keys: Range, item: T) -> None:
        """Remove an item that was added with this range."""
        del self._items[keys][item]
        if self._items[keys]:
            return

        del self._items[keys]
        if _is_single(keys):
            key, _ = keys
            del self._singles[key]
            return

        prefix = shared_prefix(keys)
        del self._by_prefix[prefix][keys]
        if not self._by_prefix[prefix]:
            del self._by_prefix[prefix]
        self._lengths[len(prefix)] -= 1
        if not self._lengths[len(prefix)]:
            del self._lengths[len(prefix)]

    def match[Change: tuple[Any, ...]](self, changes: Iterable[Change]) -> list[tuple[list[T], list[Change]]]:
        """Return the items and the changes of each range that contains some of the changed keys."""
        matched: dict[Range, list[Change]] = {}
        singles = self._singles
        by_prefix = self._by_prefix
        lengths = self._lengths
        # This runs for every changed key, so the lookup is inlined.
        for change in changes:
            key = change[1]
            if key in singles:
                matched.setdefault(singles[key], []).append(change)
            for length in lengths:
                if length <= len(key):
                    for keys in by_prefix.get(key[:length], ()):
                        start, end = keys
                        if start <= key and (end is None or key < end):
                            matched.setdefault(keys, []).append(change)
        return [(list(self._items[keys]), found) for keys, found in matched.items()]


def _is_single(keys: Range) -> bool:
    start, end = keys
    return end == start + b"\0"


def shared_prefix(keys: Range) -> bytes:
    """Return a prefix that every key of the range has."""
    start, end = keys
    if end is None:
        return b""
    differences = (index for index, (a, b) in enumerate(zip(start, end, strict=False)) if a != b)
    common_length = next(differences, len(start))

    # The end is exclusive, so the keys may share one more byte than the bounds: all of ["ab", "ac") begin with "ab".
    longer = start[: common_length + 1]
    return longer if end == after_prefix(longer) else start[:common_length]
