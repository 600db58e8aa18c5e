"""The constants and encodings of HTTP/2's frames (RFC 9113)."""

import struct
from collections.abc import Iterable
from enum import IntEnum
from typing import Final

from hpack.hpack import encode_integer

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

HEAD: Final = struct.Struct(">IBI")
"""The start of each frame: its length in three bytes and its type in one, its flags, and its stream."""
SETTING: Final = struct.Struct(">HI")

# The types of frames
DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)

# The flags of frames
END_STREAM = 1
ACK = 1
END_HEADERS = 4
PADDED = 8
HAS_PRIORITY = 32

# The identifiers of settings
ENABLE_PUSH, MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE, MAX_HEADER_LIST_SIZE = range(2, 7)

NUMBER_MAX: Final = 2**31 - 1
"""The highest stream id, and the largest flow-control window."""
DEFAULT_WINDOW_BYTES: Final = 65_535
DEFAULT_FRAME_BYTES: Final = 16_384

type Headers = list[tuple[bytes, bytes]]


class ErrorCode(IntEnum):
    """The reasons for which this server resets a stream or closes a connection."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    FLOW_CONTROL_ERROR = 3
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    CANCEL = 8
    COMPRESSION_ERROR = 9
    ENHANCE_YOUR_CALM = 11


class Violation(Exception):
    """The client has broken a rule, so its connection must be closed."""

    def __init__(self, why: str, code: ErrorCode = ErrorCode.PROTOCOL_ERROR) -> None:
        super().__init__(why)
        self.code = code


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    """Return a whole frame."""
    return HEAD.pack(len(payload) << 8 | kind, flags, stream) + payload


def header_block(headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Encode headers as plain literals (RFC 7541, section 6.2.2). The result is valid on any connection."""
    return b"".join(b"\0" + _string(name) + _string(value) for name, value in headers)


def _string(text: bytes) -> bytes:
    return bytes(encode_integer(len(text), 7)) + text


def unpadded(payload: bytes) -> bytes:
    """Remove the padding from the payload of a frame that has the flag PADDED. Raises Violation."""
    if not payload or payload[0] >= len(payload):
        raise Violation("the padding is longer than its frame")
    return payload[1 : len(payload) - payload[0]]
