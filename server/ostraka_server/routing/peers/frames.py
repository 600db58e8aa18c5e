"""Encodes and decodes the frames between nodes, without I/O. A frame is a header followed by a `wire.Frame`.

The header holds the length of the body, the body's CRC-32, and a CRC-32 of these two fields. TCP's own checksum misses
corruption often enough to matter at this volume (Stone and Partridge, SIGCOMM 2000). The length needs its own checksum:
a reader that trusted a corrupt length could wait for hours for megabytes of data on an otherwise healthy connection.
"""

import struct
from collections.abc import Iterable, Iterator
from functools import lru_cache

from google.protobuf.message import DecodeError
from zlib_ng.zlib_ng import crc32

from ostraka_server.base.wire_fields import field_prefix
from ostraka_server.wire.replica_pb2 import Fragment, Frame

FRAME_BYTES_MAX = 64 << 20
"""The maximum size of a frame.

It exceeds the largest Paxos promise and the largest log entry. A header with a greater length is malformed.
"""

_LENGTH_AND_CHECKSUM = struct.Struct(">II")
_CRC = struct.Struct(">I")
_HEADER = struct.Struct(">III")
HEADER_BYTES = _HEADER.size

_MESSAGES = Frame.MESSAGES_FIELD_NUMBER


class MalformedFrame(ValueError):
    """The bytes are not a valid frame."""


def encode(frame: Frame) -> bytes:
    """Serialize a frame, including its header."""
    return seal(frame.SerializeToString())


def message_fields(messages: Iterable[bytes]) -> list[bytes]:
    """Return the parts of a frame that has these replica messages."""
    parts: list[bytes] = []
    for message in messages:
        parts += (field_prefix(_MESSAGES, len(message)), message)
    return parts


def fragment_field(lane: int, data: memoryview, *, is_last: bool) -> tuple[bytes | memoryview, ...]:
    """Return the parts of a frame that has a fragment."""
    head = Fragment(lane=lane, is_last=is_last).SerializeToString()
    head += field_prefix(Fragment.DATA_FIELD_NUMBER, len(data))
    return field_prefix(Frame.FRAGMENT_FIELD_NUMBER, len(head) + len(data)), head, data


@lru_cache(maxsize=16)
def sequence_field(sequence: int) -> bytes:
    """Return the part of a frame that has the log's sequence number."""
    return Frame(sequence=sequence).SerializeToString()


def seal(*parts: bytes | memoryview) -> bytes:
    """Join the parts of a serialized `wire.Frame` and their header, with a single copy."""
    checksum = 0
    for part in parts:
        checksum = crc32(part, checksum)
    length = sum(map(len, parts))
    assert length <= FRAME_BYTES_MAX
    return b"".join((header(length, checksum), *parts))


def header(length: int, checksum: int) -> bytes:
    """Return the header for a body with this length and CRC-32."""
    protected = _LENGTH_AND_CHECKSUM.pack(length, checksum)
    return protected + _CRC.pack(crc32(protected))


class FrameReader:
    """Reassembles frames from a byte stream that arrives in pieces of any size."""

    def __init__(self) -> None:
        self._pieces: list[bytes] = []
        """The start of an incomplete frame. The pieces are joined once, when the rest has arrived."""
        self._missing_bytes = 0

    def feed(self, data: bytes) -> Iterator[Frame]:
        """Yield the frames that `data` completes. Raises MalformedFrame, after which the stream is unusable."""
        if self._pieces:
            self._pieces.append(data)
            self._missing_bytes -= len(data)
            if self._missing_bytes > 0:
                return
            data = b"".join(self._pieces)
            self._pieces.clear()

        rest = memoryview(data)
        while rest:
            # An incomplete header counts as a frame without a body, so the reader waits for the header first.
            length, checksum = _parse_header(rest) if len(rest) >= HEADER_BYTES else (0, 0)
            end = HEADER_BYTES + length
            if len(rest) < end:
                self._pieces.append(bytes(rest))
                self._missing_bytes = end - len(rest)
                return

            body = rest[HEADER_BYTES:end]
            if crc32(body) != checksum:
                raise MalformedFrame("a frame's checksum does not match: check the network between the nodes")
            yield parse(body)
            rest = rest[end:]


def parse(body: bytes | memoryview) -> Frame:
    """Parse the body of a frame. Raises MalformedFrame."""
    try:
        return Frame.FromString(body)  # type: ignore[arg-type]  # The stubs omit memoryview.
    except DecodeError as error:
        raise MalformedFrame("a frame's body is not a wire.Frame: check that the peer is an Ostraka node") from error


def other_protocol(data: bytes) -> str:
    """Return an explanation if these bytes, which are not a valid frame, begin a known protocol, or else ""."""
    if data.startswith((b"\x16\x03", b"\x15\x03")):  # These begin a TLS handshake record and a TLS alert.
        return "the peer uses TLS, but this node does not: configure TLS on all nodes or on none"
    if data[3:9] == b"\x04\0\0\0\0\0":  # An HTTP/2 server begins with a SETTINGS frame.
        return "this is a client (gRPC) port: use the node's replica port, which is 7501 by default"
    if data.startswith(b"HTTP/"):
        return "this is an HTTP port: use the node's replica port, which is 7501 by default"
    return ""


def _parse_header(buffer: memoryview) -> tuple[int, int]:
    """Parse the header at the start of the buffer, and return the length and the checksum of the body."""
    length, checksum, header_checksum = _HEADER.unpack_from(buffer)
    if crc32(buffer[: _LENGTH_AND_CHECKSUM.size]) != header_checksum:
        raise MalformedFrame(
            "a frame header's checksum does not match: check that only Ostraka nodes connect to the replica port"
        )
    if length > FRAME_BYTES_MAX:
        raise MalformedFrame(
            f"a frame claims {length} bytes, but the limit is {FRAME_BYTES_MAX}: check that the peer is an Ostraka node"
        )
    return length, checksum
