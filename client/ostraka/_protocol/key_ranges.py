"""Computes the bounds of key ranges in their wire format.

A range is `key` and an exclusive `range_end`. An empty end means a single key, and one zero byte means all keys from
`key` on. The empty key does not exist, so one zero byte is also the smallest key.
"""

from typing import Final

SMALLEST_KEY: Final = b"\0"
END_OF_KEYS: Final = b"\0"
"""The `range_end` of a range that has no upper bound."""


def next_key(key: bytes) -> bytes:
    """Return the smallest key greater than `key`."""
    return key + b"\0"


def prefix_end(prefix: bytes) -> bytes:
    """Return the `range_end` of all keys that start with `prefix`.

    The last byte below 0xff is incremented, and the rest is dropped. Without such a byte, the range has no end.
    """
    stem = prefix.rstrip(b"\xff")
    if not stem:
        return END_OF_KEYS
    return stem[:-1] + bytes((stem[-1] + 1,))
