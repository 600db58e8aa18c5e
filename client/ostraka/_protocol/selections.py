"""Converts the arguments that select the keys of a delete, or of one page of a range, to a range in wire format."""

from ostraka._protocol.codec import Bytes, SortBy, as_bytes, key_or_range, key_range
from ostraka._protocol.key_ranges import END_OF_KEYS, SMALLEST_KEY, next_key


def keys_to_delete(key: Bytes | None, end: Bytes | None, prefix: Bytes | None, everything: bool) -> tuple[bytes, bytes]:
    """Return (`key`, `range_end`) for the arguments of a delete. Raises ValueError or TypeError."""
    if everything:
        if key is not None or end is not None or prefix:
            raise ValueError("everything=True cannot be combined with a key, an end or a prefix")
        return SMALLEST_KEY, END_OF_KEYS

    if prefix is not None and not as_bytes(prefix):
        raise ValueError("prefix is empty, which would delete every key: if you mean that, pass everything=True")
    return key_or_range(key, end, prefix)


def keys_to_read(
    start: Bytes | None,
    end: Bytes | None,
    prefix: Bytes | None,
    after: Bytes | None,
    *,
    descending: bool,
    sort_by: SortBy = "key",
) -> tuple[bytes, bytes]:
    """Return (`key`, `range_end`) for the part of a range that follows the key `after`, in the order of reading.

    Raises ValueError or TypeError.
    """
    first, stop = key_range(start, end, prefix)
    if after is None:
        return first, stop
    if sort_by != "key":
        raise ValueError(f"after continues a result in key order, so it cannot be combined with sort_by={sort_by!r}")

    last = as_bytes(after)
    is_bounded = stop != END_OF_KEYS
    if not descending:
        first = max(first, next_key(last))
        return min(first, stop) if is_bounded else first, stop
    if last <= first:
        return next_key(first), next_key(first)  # This range is empty. An end of `first` could be END_OF_KEYS.
    return first, min(last, stop) if is_bounded else last
