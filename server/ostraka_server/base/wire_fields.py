"""Encodes the start of a protobuf field, so that large bytes can be nested in messages without being copied.

The protobuf library copies the bytes of a field three times for each message that encloses them.
"""

from functools import lru_cache

_LENGTH_DELIMITED = 2


@lru_cache(maxsize=4096)
def field_prefix(number: int, length: int) -> bytes:
    """Return the tag and the length that precede the content of a field with bytes or with a message."""
    return _varint(number << 3 | _LENGTH_DELIMITED) + _varint(length)


def _varint(value: int) -> bytes:
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)
