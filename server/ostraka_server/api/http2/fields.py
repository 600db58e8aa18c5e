"""Decodes blocks of headers (HPACK, RFC 7541).

The static table and the Huffman code come from the `hpack` library. Its own decoder is not used, because it needs more
CPU time than the rest of a small RPC, and logs every header, including tokens, at level DEBUG.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import chain
from typing import Final

from hpack import HPACKError
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable

from ostraka_server.api.http2.frames import ErrorCode, Headers, Violation

TABLE_BYTES_MAX: Final = 4096
"""The default of SETTINGS_HEADER_TABLE_SIZE, which this server does not change."""

FIELD_OVERHEAD_BYTES: Final = 32
"""What HTTP/2 adds to each header when it computes their size."""

_FIRST_DYNAMIC: Final = len(HeaderTable.STATIC_TABLE)
_INTEGER_BYTES_MAX: Final = 5

_CACHED_BYTES_MAX: Final = 10
"""The decoding of a string up to this size is cached. That suffices for a timeout, and is too short for a token."""

_decode_short: Final = lru_cache(maxsize=1024)(decode_huffman)


def size_of(headers: Headers) -> int:
    """Return the size that SETTINGS_MAX_HEADER_LIST_SIZE limits."""
    return sum(map(len, chain.from_iterable(headers))) + FIELD_OVERHEAD_BYTES * len(headers)


class Decoder:
    """The state of one connection's header compression."""

    __slots__ = ("_capacity", "_table", "_used")

    def __init__(self) -> None:
        self._table: Headers = list(HeaderTable.STATIC_TABLE)
        """The static entries, and then the dynamic ones from the newest to the oldest. Index 1 is the first."""
        self._capacity, self._used = TABLE_BYTES_MAX, 0

    def decode(self, block: bytes) -> Headers:
        """Return the headers of a block. They share their strings, so their size may exceed their memory.

        Raises Violation, after which the decoder must not be used.
        """
        headers: Headers = []
        table, position, end = self._table, 0, len(block)
        try:
            while position < end:
                if 0x80 < (first := block[position]) < 0xFF:
                    headers.append(table[first - 0x81])
                    position += 1
                else:
                    position = self._read_other(block, position, headers)
        except (IndexError, HPACKError):
            raise Violation("a block of headers is invalid", ErrorCode.COMPRESSION_ERROR) from None
        return headers

    def _read_other(self, block: bytes, position: int, headers: Headers) -> int:
        """Read anything but a short index, and return the position after it."""
        first = block[position]
        mask = 0x7F if first >= 0x80 else 0x3F if first >= 0x40 else 0x1F if first >= 0x20 else 0x0F
        number, position = _integer(block, position, mask)
        if mask == 0x7F:
            if not number:
                raise IndexError
            headers.append(self._table[number - 1])
        elif mask == 0x1F:
            if headers or number > TABLE_BYTES_MAX:
                raise Violation("the size of the header table is invalid or comes late", ErrorCode.COMPRESSION_ERROR)
            self._capacity = number
            self._evict()
        else:
            name, position = (self._table[number - 1][0], position) if number else _string(block, position)
            value, position = _string(block, position)
            headers.append(field := (name, value))
            if mask == 0x3F:
                self._table.insert(_FIRST_DYNAMIC, field)
                self._used += len(name) + len(value) + FIELD_OVERHEAD_BYTES
                self._evict()
        return position

    def _evict(self) -> None:
        while self._used > self._capacity:
            name, value = self._table.pop()
            self._used -= len(name) + len(value) + FIELD_OVERHEAD_BYTES


def _integer(block: bytes, position: int, mask: int) -> tuple[int, int]:
    """Return the integer that starts in the bits `mask` of a byte, and the position after it. Raises IndexError."""
    if (number := block[position] & mask) < mask:
        return number, position + 1
    for count in range(_INTEGER_BYTES_MAX):
        byte = block[position + 1 + count]
        number += (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return number, position + 2 + count
    raise IndexError


def _string(block: bytes, position: int) -> tuple[bytes, int]:
    """Return a string, and the position after it. Raises IndexError or HPACKError."""
    size, start = _integer(block, position, 0x7F)
    if len(text := block[start : start + size]) < size:
        raise IndexError
    if block[position] >= 0x80:
        text = _decode_short(text) if size <= _CACHED_BYTES_MAX else decode_huffman(text)
    return text, start + size
