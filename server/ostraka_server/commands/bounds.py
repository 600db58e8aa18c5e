"""Half-open key ranges. Keys compare as bytes."""

from __future__ import annotations

FROM_KEY_ON = b"\0"
"""The `range_end` that selects every key from the start key on."""


def key_bounds(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """Convert an etcd-style key and range end to `[start, end)`. An empty range end selects the single key."""
    if not range_end:
        return key, key + b"\0"  # No key sorts between these two.
    return key, None if range_end == FROM_KEY_ON else range_end
