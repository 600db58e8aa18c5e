"""Decodes blocks of headers (HPACK, RFC 7541).

The static table and the Huffman code come from the `hpack` library. Its own decoder is not used, because it needs more
CPU time than the rest of a small RPC, and logs every header, including tokens, at level DEBUG.

Within this module, IndexError means that a field is truncated or invalid. Reading beyond the block or the table raises
it without a check of the bounds, and the explicit checks raise it too. Callers see only Violation.
"""

from contextlib import suppress
from functools import lru_cache
from itertools import chain
from typing import Final

from hpack import HPACKError
from hpack.hpack import encode_integer
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable

from ostraka_server.api.http2.frames import ErrorCode, Headers, Violation

TABLE_BYTES_MAX: Final = 4096
"""The default of SETTINGS_HEADER_TABLE_SIZE, which this server does not change."""

FIELD_OVERHEAD_BYTES: Final = 32
"""What HTTP/2 adds to each header when it computes their size."""

_FIRST_DYNAMIC: Final = len(HeaderTable.STATIC_TABLE)
_INTEGER_BYTES_MAX: Final = 5

# The kinds of field (RFC 7541, section 6). Each is identified by the bits of its first byte that start its integer.
_LITERAL: Final = 0x0F
_TABLE_SIZE: Final = 0x1F
_LITERAL_TO_INDEX: Final = 0x3F
_INDEXED: Final = 0x7F

_MASKS: Final = bytes(0x20 * [_LITERAL] + 0x20 * [_TABLE_SIZE] + 0x40 * [_LITERAL_TO_INDEX] + 0x80 * [_INDEXED])
"""The kind of a field, by the value of its first byte."""

_STRING_LENGTH: Final = 0x7F
"""The bits of a string's first byte that start its length."""

_CACHED_BYTES_MAX: Final = 10
"""The decoding of a string up to this size is cached. That suffices for a timeout, and is too short for a token."""

STRING_BYTES_MAX: Final = 24 << 10
"""A longer encoded string is skipped. A Huffman code has at most 30 bits, so such a string cannot fit the table."""

_SKIPPED: Final = bytes(encode_integer(TABLE_BYTES_MAX, 7)) + bytes(TABLE_BYTES_MAX)
"""Takes the place of a skipped string. Like that string, it empties the table if it is added."""

_FIELD_BYTES_MAX: Final = 2 * STRING_BYTES_MAX + 3 * (1 + _INTEGER_BYTES_MAX)
"""The size of the longest valid field: a name and a value, their two lengths, and the integer that starts the field."""

_decode_short: Final = lru_cache(maxsize=1024)(decode_huffman)


def size_of(headers: Headers) -> int:
    """Return the size that SETTINGS_MAX_HEADER_LIST_SIZE limits."""
    return sum(map(len, chain.from_iterable(headers))) + FIELD_OVERHEAD_BYTES * len(headers)


def trimmed(headers: Headers, bytes_max: int) -> Headers:
    """Return some headers of an oversized request, within `bytes_max`. The application needs them to reject it."""
    kept: Headers = []
    free_bytes = bytes_max
    headers_max = bytes_max // FIELD_OVERHEAD_BYTES
    for name, value in headers[:headers_max]:
        size = len(name) + len(value) + FIELD_OVERHEAD_BYTES
        if size <= free_bytes // 2:  # One large header must leave space for the small ones that follow it.
            kept.append((name, value))
            free_bytes -= size
    return kept


class Decoder:
    """The state of one connection's header compression."""

    __slots__ = ("_capacity", "_table", "_used")

    def __init__(self) -> None:
        self._table: Headers = list(HeaderTable.STATIC_TABLE)
        """The static entries, and then the dynamic ones from the newest to the oldest. Index 1 is the first."""
        self._capacity = TABLE_BYTES_MAX
        self._used = 0

    def decode(self, block: bytes) -> Headers:
        """Return the headers of a block. They share their strings, so their size may exceed their memory.

        Raises Violation, after which the decoder must not be used.
        """
        headers: Headers = []
        table = self._table
        position = 0
        end = len(block)
        try:
            while position < end:
                # Most fields are one byte: the highest bit, and an index from 1 to 126. So 0x81 is `table[0]`.
                first = block[position]
                if 0x80 < first < 0xFF:
                    headers.append(table[first - 0x81])
                    position += 1
                else:
                    position = self._read_other(block, position, headers)
        except IndexError, HPACKError:
            raise _invalid_block() from None
        return headers

    def _read_other(self, block: bytes, position: int, headers: Headers) -> int:
        """Read anything but a short index, and return the position after it."""
        first = block[position]
        mask = _MASKS[first]
        number, position = _integer(block, position, mask)
        if mask == _INDEXED:
            if not number:  # Indexes start at 1.
                raise IndexError
            headers.append(self._table[number - 1])
        elif mask == _TABLE_SIZE:
            if headers or number > TABLE_BYTES_MAX:
                raise Violation("the size of the header table is invalid or comes late", ErrorCode.COMPRESSION_ERROR)
            self._capacity = number
            self._evict()
        else:
            if number:
                name = self._table[number - 1][0]
            else:
                name, position = _string(block, position)
            value, position = _string(block, position)
            field = name, value
            headers.append(field)
            if mask == _LITERAL_TO_INDEX:
                self._table.insert(_FIRST_DYNAMIC, field)
                self._used += len(name) + len(value) + FIELD_OVERHEAD_BYTES
                self._evict()
        return position

    def _evict(self) -> None:
        while self._used > self._capacity:
            name, value = self._table.pop()
            self._used -= len(name) + len(value) + FIELD_OVERHEAD_BYTES


class DividedBlock:
    """Decodes a block that arrives in several frames. Its memory and the work for each frame are bounded."""

    def __init__(self, decoder: Decoder, bytes_max: int) -> None:
        self.headers: Headers = []
        """The headers so far. Some are omitted once `size` exceeds `bytes_max`."""
        self.size = 0
        self.frames = 0
        self._decoder = decoder
        self._bytes_max = bytes_max
        self._undecoded = bytearray()
        self._bytes_to_skip = 0

    def add(self, fragment: bytes) -> int:
        """Decode the fields that a fragment completes, and return their encoded size. Raises Violation."""
        self.frames += 1
        self._undecoded += fragment[self._bytes_to_skip :]
        self._bytes_to_skip = max(0, self._bytes_to_skip - len(fragment))

        end = 0
        with suppress(IndexError):  # The next field is incomplete.
            while True:
                end = self._end_of_field(end)
        headers = self._decoder.decode(bytes(self._undecoded[:end]))
        del self._undecoded[:end]
        if len(self._undecoded) > _FIELD_BYTES_MAX:
            raise _invalid_block()

        self.size += size_of(headers)
        self.headers += headers
        if self.size > self._bytes_max:
            self.headers = trimmed(self.headers, self._bytes_max)
        return end

    def check_complete(self) -> None:
        """Raise Violation if the block has ended in the middle of a field."""
        if self._undecoded or self._bytes_to_skip:
            raise _invalid_block()

    def _end_of_field(self, position: int) -> int:
        """Return the position after a field, or raise IndexError if it is incomplete."""
        mask = _MASKS[self._undecoded[position]]
        number, position = _integer(self._undecoded, position, mask)
        if mask in (_INDEXED, _TABLE_SIZE):
            return position
        if not number:  # The name is a string too, instead of an index.
            position = self._end_of_string(position)
        return self._end_of_string(position)

    def _end_of_string(self, position: int) -> int:
        """Return the position after a string, or raise IndexError if it is incomplete.

        A string above `STRING_BYTES_MAX` is replaced by `_SKIPPED` in the buffer, and its rest is dropped on arrival.
        """
        data = self._undecoded
        size, start = _integer(data, position, _STRING_LENGTH)
        if size > STRING_BYTES_MAX:
            self.size += size - TABLE_BYTES_MAX  # The rest is counted when the placeholder is decoded.
            self._bytes_to_skip = max(0, start + size - len(data))
            data[position : start + size] = _SKIPPED
            return position + len(_SKIPPED)
        if start + size > len(data):
            raise IndexError
        return start + size


def _invalid_block() -> Violation:
    return Violation("a block of headers is invalid", ErrorCode.COMPRESSION_ERROR)


def _integer(block: bytes | bytearray, position: int, mask: int) -> tuple[int, int]:
    """Return the integer that starts in the bits `mask` of a byte, and the position after it. Raises IndexError."""
    number = block[position] & mask
    if number < mask:
        return number, position + 1

    # Each further byte adds seven bits, and its highest bit says whether another one follows.
    for count in range(_INTEGER_BYTES_MAX):
        byte = block[position + 1 + count]
        number += (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return number, position + 2 + count
    raise IndexError


def _string(block: bytes, position: int) -> tuple[bytes, int]:
    """Return a string, and the position after it. Raises IndexError or HPACKError."""
    size, start = _integer(block, position, _STRING_LENGTH)
    text = block[start : start + size]
    if len(text) < size:
        raise IndexError
    if block[position] >= 0x80:  # The highest bit marks a Huffman code.
        text = _decode_short(text) if size <= _CACHED_BYTES_MAX else decode_huffman(text)
    return text, start + size
