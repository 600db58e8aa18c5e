"""How gRPC represents metadata, deadlines, statuses and messages in HTTP/2 (PROTOCOL-HTTP2.md of the gRPC project)."""

import base64
import binascii
import struct
from typing import Final
from urllib.parse import quote

from ostraka.errors import Status
from ostraka_server.api.grpc.context import Metadata
from ostraka_server.api.http2.frames import Headers, header_block

PREFIX: Final = struct.Struct(">BI")
"""The start of each message: whether it is compressed, and its length."""

WINDOW_BITS: Final = {b"gzip": 31, b"deflate": 15}
"""The argument of `zlib.decompressobj` for each supported value of `grpc-encoding`."""

CONTENT_TYPE: Final = b"application/grpc"
"""The start of the content type of every RPC."""

RESPONSE_HEADERS: Final = b"\x88\x0f\x10\x10application/grpc"
"""`:status: 200` and the content type, with the names from HPACK's static table."""

OK_TRAILERS: Final = header_block([(b"grpc-status", b"0")])

DETAILS_BYTES_MAX: Final = 6 << 10
"""The size at which the encoded message of a status is cut. Many clients reject trailers above 8 KiB."""

_BINARY_VALUES_MAX: Final = 32
"""The number of a request's binary values that are decoded. With HPACK, a few bytes can stand for thousands."""

_TIMEOUT_DIGITS_MAX: Final = 18
_UNITS_S: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_UNESCAPED: Final = bytes(byte for byte in range(0x20, 0x7F) if byte != ord("%"))
_RESERVED: Final = {b"te", b"content-type", b"grpc-timeout", b"grpc-encoding", b"grpc-accept-encoding"}


class RpcFailure(Exception):
    """The engine ends an RPC with this status. `http_status` is for requests that are not gRPC at all."""

    def __init__(self, code: Status, details: str, http_status: int = 200) -> None:
        super().__init__(details)
        self.code = code
        self.details = details
        self.http_status = http_status


def timeout_s(text: bytes) -> float | None:
    """Parse the value of `grpc-timeout`. Return None if it is invalid."""
    digits = text[:-1]
    unit_s = _UNITS_S.get(text[-1:])
    if not unit_s or not digits.isdigit() or len(digits) > _TIMEOUT_DIGITS_MAX:
        return None
    return int(digits) * unit_s


def metadata_of(headers: Headers) -> tuple[tuple[str, str | bytes], ...]:
    """Return the headers of a request that belong to the application. Invalid or excess binary values are omitted."""
    metadata: list[tuple[str, str | bytes]] = []
    binary_values = 0
    for name, value in headers:
        if name in _RESERVED or name.startswith(b":"):
            continue
        key = name.decode("latin-1")
        if not key.endswith("-bin"):
            metadata.append((key, value.decode(errors="replace")))
            continue

        # One header may have several binary values, which are separated by commas and may lack their padding.
        binary_values += 1 + value.count(b",")
        if binary_values > _BINARY_VALUES_MAX:
            continue
        try:
            metadata += [(key, base64.b64decode(part + b"==")) for part in value.split(b",")]
        except binascii.Error:
            continue
    return tuple(metadata)


def encoded(metadata: Metadata) -> bytes:
    """Return metadata as a block of headers."""
    return header_block(
        (key.encode(), value.encode() if isinstance(value, str) else base64.b64encode(value).rstrip(b"="))
        for key, value in metadata
    )


def trailers(code: Status, details: str, metadata: Metadata) -> bytes:
    """Return the block of headers that ends an RPC."""
    status: list[tuple[str, str | bytes]] = [("grpc-status", str(code.value))]
    if details:
        status.append(("grpc-message", _escaped(details)))
    return encoded((*status, *metadata))


def _escaped(details: str) -> str:
    """Return the message of a status in percent-encoding, shortened to `DETAILS_BYTES_MAX`."""
    # The message is cut before it is encoded, so that no escape sequence or character is divided.
    text = quote(details, _UNESCAPED, errors="replace")
    while len(text) > DETAILS_BYTES_MAX:
        details = details[: len(details) * DETAILS_BYTES_MAX // len(text)]
        text = quote(details, _UNESCAPED, errors="replace")

    # HTTP/2 forbids a space at either end of a value.
    if text.startswith(" "):
        text = "%20" + text[1:]
    if text.endswith(" "):
        text = text[:-1] + "%20"
    return text


def response_headers(http_status: int) -> bytes:
    """Return the headers of a response that rejects a request, which also list the supported kinds of compression."""
    accepted = (b"grpc-accept-encoding", b",".join((b"identity", *WINDOW_BITS)))
    return header_block([(b":status", b"%d" % http_status), (b"content-type", CONTENT_TYPE), accepted])
