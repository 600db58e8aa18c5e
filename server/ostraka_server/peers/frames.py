"""Encodes and decodes the frames between nodes, without I/O. A frame is a header followed by a `wire.Frame`.

The header holds the length of the body, the body's CRC-32, and a CRC-32 of these two fields. TCP's own checksum misses
corruption often enough to matter at this volume (Stone and Partridge, SIGCOMM 2000). The length needs its own checksum:
a reader that trusted a corrupt length could wait for hours for megabytes of data on an otherwise healthy connection.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator

from google.protobuf.message import DecodeError
from zlib_ng.zlib_ng import crc32

from ostraka_server.wire.replica_pb2 import Frame

FRAME_BYTES_MAX = 64 << 20
"""The maximum size of a frame.

It exceeds the largest Paxos promise and the largest log entry. A header with a greater length is malformed.
"""

_DESCRIPTION = struct.Struct(">II")
_CRC = struct.Struct(">I")
HEADER_BYTES = _DESCRIPTION.size + _CRC.size


class MalformedFrame(ValueError):
    """The bytes are not a valid frame."""


def encode(frame: Frame) -> bytes:
    """Serialize a frame, including its header."""
    return seal(frame.SerializeToString())


def seal(body: bytes) -> bytes:
    """Prepend the header to a serialized `wire.Frame`."""
    assert len(body) <= FRAME_BYTES_MAX
    return header(len(body), crc32(body)) + body


def header(length: int, checksum: int) -> bytes:
    """Return the header for a body with this length and CRC-32."""
    description = _DESCRIPTION.pack(length, checksum)
    return description + _CRC.pack(crc32(description))


class FrameReader:
    """Reassembles frames from a byte stream that arrives in pieces of any size."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[Frame]:
        """Yield the frames that `data` completes. Raises MalformedFrame, after which the stream is unusable."""
        self._buffer += data
        while len(self._buffer) >= HEADER_BYTES:
            length, checksum = _described(self._buffer)
            end = HEADER_BYTES + length
            if len(self._buffer) < end:
                return
            body = bytes(memoryview(self._buffer)[HEADER_BYTES:end])
            del self._buffer[:end]
            if crc32(body) != checksum:
                raise MalformedFrame("a frame's checksum does not match: check the network between the nodes")
            yield parse(body)


def parse(body: bytes) -> Frame:
    """Parse the body of a frame. Raises MalformedFrame."""
    try:
        return Frame.FromString(body)
    except DecodeError as error:
        raise MalformedFrame("a frame's body is not a wire.Frame: check that the peer is an Ostraka node") from error


def other_protocol(data: bytes) -> str:
    """Return an explanation if these bytes, which are not a valid frame, begin a known protocol, or else ""."""
    if data.startswith((b"\x16\x03", b"\x15\x03")):
        return "the peer uses TLS, but this node does not: configure TLS on all nodes or on none"
    if data[3:9] == b"\x04\0\0\0\0\0":  # An HTTP/2 server begins with a SETTINGS frame.
        return "this is a client (gRPC) port: use the node's replica port, which is 7501 by default"
    if data.startswith(b"HTTP/"):
        return "this is an HTTP port: use the node's replica port, which is 7501 by default"
    return ""


def _described(buffer: bytearray) -> tuple[int, int]:
    """Parse the header at the start of the buffer, and return the length and the checksum of the body."""
    (checksum,) = _CRC.unpack_from(buffer, _DESCRIPTION.size)
    if crc32(memoryview(buffer)[: _DESCRIPTION.size]) != checksum:
        raise MalformedFrame(
            "a frame header's checksum does not match: check that only Ostraka nodes connect to the replica port"
        )
    length, checksum = _DESCRIPTION.unpack_from(buffer)
    if length > FRAME_BYTES_MAX:
        raise MalformedFrame(
            f"a frame claims {length} bytes, but the limit is {FRAME_BYTES_MAX}: check that the peer is an Ostraka node"
        )
    return length, checksum
