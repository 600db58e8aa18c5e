"""The client side of gRPC over one HTTP/2 connection, optionally with TLS. This module does no I/O.

Pass the bytes from the socket to `Http2.receive`, and write the result of `Http2.data_to_send` to it. The event loop
and a blocked thread can therefore drive the same connection, one at a time. The `h2` library implements HTTP/2, and
this module adds gRPC's message framing, deadlines and statuses.
"""

from __future__ import annotations

import base64
import math
import os
import ssl
import struct
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any, Final
from urllib.parse import unquote

from google.protobuf.message import DecodeError
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error
from h2.settings import SettingCodes, Settings

from ostraka.errors import Status, to_wire
from ostraka.transport import DETAIL_KEY
from ostraka.v1.common_pb2 import ErrorDetail
from ostraka.v1.exchange_pb2 import Error

MESSAGE_BYTES_MAX: Final = 8 * 1024 * 1024
WINDOW_BYTES: Final = 2 * MESSAGE_BYTES_MAX
"""The flow-control window. It is replenished once a quarter has been used, so the largest message always fits."""
HTTP2_FRAME_BYTES_MAX: Final = 256 * 1024
READ_BYTES: Final = 64 * 1024
"""The size of one read from a socket."""
STREAM_ID_MAX: Final = 2**31 - 1

_PREFIX: Final = struct.Struct(">BI")
"""The start of each gRPC message: whether it is compressed, and its length."""
_SETTINGS: Final = b"\x04"
"""The type of the frame with which every HTTP/2 server begins. It is the fourth byte of the frame."""
_STATUS_OF_HTTP: Final = {b"400": 13, b"401": 16, b"403": 7, b"404": 12, b"429": 14, b"502": 14, b"503": 14, b"504": 14}
"""The gRPC status that stands for a proxy's HTTP status, as the gRPC specification defines it."""


class Rpc:
    """The state of one gRPC call."""

    __slots__ = ("ends_after_unsent", "has_response", "id", "inbox", "partial", "status", "unacknowledged", "unsent")

    def __init__(self, stream: int) -> None:
        self.id = stream
        self.inbox: deque[bytes] = deque()
        """The messages that have arrived. Remove them with `Http2.take`."""
        self.status: Error | None = None
        """How the call has ended, or None while it runs. The code 0 means success."""
        self.unsent: bytes | memoryview = b""
        """The data that waits for the flow-control window."""
        self.ends_after_unsent = False
        self.has_response = False
        self.partial = bytearray()
        self.unacknowledged = 0


class _H2Connection(H2Connection):
    """Keeps the open streams running after a GOAWAY frame, as RFC 9113 requires (python-hyper/h2#1181)."""

    def _receive_goaway_frame(self, frame: Any) -> tuple[list[Any], list[events.Event]]:
        event = events.ConnectionTerminated()
        event.error_code, event.last_stream_id = frame.error_code, frame.last_stream_id
        return [], [event]


class TlsSession:
    """Encrypts and decrypts one connection in memory. Its methods raise `ssl.SSLError`."""

    def __init__(self, context: ssl.SSLContext, host: str) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        self.is_established = False
        self.decrypt(b"")  # This starts the handshake.

    def decrypt(self, data: bytes | memoryview) -> bytes:
        """Process bytes from the socket, and return the plain text that they complete."""
        self._incoming.write(data)
        chunks = []
        try:
            if not self.is_established:
                self._ssl.do_handshake()
                if self._ssl.selected_alpn_protocol() != "h2":
                    raise ssl.SSLError(0, "the server does not offer HTTP/2 (ALPN)")
                self.is_established = True
            while self._incoming.pending and (chunk := self._ssl.read(READ_BYTES)):
                chunks.append(chunk)
        except (ssl.SSLWantReadError, ssl.SSLZeroReturnError):
            pass
        return b"".join(chunks)

    def encrypt(self, data: bytes) -> bytes:
        """Return the bytes for the socket that carry `data` and any pending part of the handshake."""
        if data:
            self._ssl.write(data)
        return self._outgoing.read()


class Http2:
    """The gRPC calls on one connection. No method raises: a failure sets `failure` and ends every call."""

    def __init__(self, authority: str, tls: TlsSession | None) -> None:
        self.rpcs: dict[int, Rpc] = {}
        """The calls that have not ended."""
        self.is_ready = False
        """Whether the server has completed the handshakes, so that calls can start."""
        self.is_draining = False
        """Whether the server accepts no further calls on this connection."""
        self.failure: Exception | None = None
        self.reads = 0
        """The number of times that bytes have arrived."""
        self._greeting = b""
        self._tls = tls
        self._headers = (
            (b":authority", authority.encode()),
            (b"te", b"trailers"),
            (b"content-type", b"application/grpc"),
            (b"user-agent", b"ostraka-python"),
        )
        self._unacknowledged = 0
        configuration = H2Configuration(
            validate_outbound_headers=False,
            normalize_outbound_headers=False,
            validate_inbound_headers=False,  # An error message that ends with a space would break the connection.
            normalize_inbound_headers=False,
        )
        self._h2 = _H2Connection(configuration)
        settings = {
            SettingCodes.ENABLE_PUSH: 0,
            SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
            SettingCodes.MAX_FRAME_SIZE: HTTP2_FRAME_BYTES_MAX,
        }
        self._h2.local_settings = Settings(client=True, initial_values=settings)
        self._h2.max_inbound_frame_size = HTTP2_FRAME_BYTES_MAX
        self._h2.initiate_connection()
        self._h2.increment_flow_control_window(WINDOW_BYTES - self._h2.inbound_flow_control_window)

    @property
    def takes_rpcs(self) -> bool:
        """Whether another call can start on this connection."""
        has_capacity = len(self.rpcs) < self._h2.remote_settings.max_concurrent_streams
        return self.failure is None and not self.is_draining and has_capacity

    def start(self, method: str, timeout: float | None = None) -> Rpc:
        """Start a call, which requires `takes_rpcs`."""
        rpc = Rpc(self._h2.get_next_available_stream_id())
        scheme = b"http" if self._tls is None else b"https"
        headers = [(b":method", b"POST"), (b":scheme", scheme), (b":path", method.encode()), *self._headers]
        if timeout is not None:
            headers.append((b"grpc-timeout", _encode_timeout(timeout)))
        self._h2.send_headers(rpc.id, headers)
        self.rpcs[rpc.id] = rpc
        self.is_draining = rpc.id + 2 > STREAM_ID_MAX
        return rpc

    def send(self, rpc: Rpc, message: bytes, *, is_last: bool = False) -> None:
        """Send a message on a running call. The part that exceeds the flow-control window follows later."""
        data = _PREFIX.pack(0, len(message)) + message
        rpc.unsent = bytes(rpc.unsent) + data if rpc.unsent else data
        rpc.ends_after_unsent = is_last
        self._send_unsent(rpc)

    def take(self, rpc: Rpc) -> bytes:
        """Remove and return the first message of a call's inbox, so that the server may send more."""
        message = rpc.inbox.popleft()
        rpc.unacknowledged += _PREFIX.size + len(message)
        if rpc.unacknowledged >= WINDOW_BYTES // 4 and rpc.status is None:
            self._h2.increment_flow_control_window(rpc.unacknowledged, rpc.id)
            rpc.unacknowledged = 0
        return message

    def end(self, rpc: Rpc, status: Error) -> None:
        """End a call with `status`, and cancel it at the server if it still runs there. Only the first end counts."""
        if self.rpcs.pop(rpc.id, None) is not None:
            rpc.status, rpc.unsent = status, b""
            if self.failure is None and (stream := self._h2.streams.get(rpc.id)) is not None and stream.open:
                self._h2.reset_stream(rpc.id, ErrorCodes.CANCEL)

    def ping(self) -> None:
        """Ask the server for a sign of life."""
        if self.failure is None:
            self._h2.ping(bytes(8))

    def fail(self, cause: Exception) -> None:
        """Record that the connection is unusable, and end its calls. Only the first cause counts."""
        if self.failure is None:
            self.failure = cause.with_traceback(None)
            for rpc in list(self.rpcs.values()):
                self.end(rpc, to_wire(Status.UNAVAILABLE, describe(cause)))

    def data_to_send(self) -> bytes:
        """Return the bytes that must now be written to the socket."""
        if self._tls is None:
            return self._h2.data_to_send()
        try:
            return self._tls.encrypt(self._h2.data_to_send() if self._tls.is_established and not self.failure else b"")
        except ssl.SSLError as error:
            self.fail(error)
            return b""

    def receive(self, data: bytes | memoryview) -> None:
        """Process bytes from the socket. Empty data means that the server has closed the connection."""
        if not data:
            self.fail(EOFError("the node closed the connection"))
        if self.failure is not None:
            return
        self.reads += 1
        try:
            plain = bytes(data) if self._tls is None else self._tls.decrypt(data)
            if not self.is_ready:
                self._greeting = (self._greeting + plain)[:4]
                if self._greeting[3:] not in (b"", _SETTINGS):
                    what = "speaks HTTP/1" if self._greeting == b"HTTP" else "does not speak HTTP/2"
                    return self.fail(ConnectionError(f"the server {what}, so this is not a node's client address"))
            for event in self._h2.receive_data(plain):
                self._handle(event)
        except ssl.SSLError as error:
            self.fail(error)
        except H2Error as error:
            self.fail(ConnectionError(f"the response is not valid HTTP/2 ({type(error).__name__})"))

    def _handle(self, event: events.Event) -> None:
        rpc = self.rpcs.get(getattr(event, "stream_id", 0))
        if isinstance(event, events.DataReceived):
            self._receive_data(rpc, event.data, event.flow_controlled_length)
        elif isinstance(event, events.WindowUpdated | events.RemoteSettingsChanged):
            self.is_ready = True
            for each in [each for each in self.rpcs.values() if each.unsent]:
                self._send_unsent(each)
        elif isinstance(event, events.ConnectionTerminated):
            self.is_draining = True
            for each in [each for each in self.rpcs.values() if each.id > (event.last_stream_id or 0)]:
                why = "the node is closing the connection"
                self.end(each, to_wire(Status.UNAVAILABLE, why, surely_not_done=not each.has_response))
        elif rpc is None:
            return
        elif isinstance(event, events.ResponseReceived | events.TrailersReceived):
            rpc.has_response = True
            if (status := status_of(event.headers)) is not None:
                self.end(rpc, status)
        elif isinstance(event, events.StreamEnded):
            self.end(rpc, to_wire(Status.UNAVAILABLE, "the node ended the stream without a status"))
        elif isinstance(event, events.StreamReset):
            # REFUSED_STREAM does not prove that the call had no effect, because grpcio also uses it for UNAVAILABLE.
            why = f"the node reset the stream (HTTP/2 error {int(event.error_code)})"
            self.end(rpc, to_wire(Status.UNAVAILABLE, why))

    def _receive_data(self, rpc: Rpc | None, data: bytes, counted: int) -> None:
        """Divide the data of a call into messages. `counted` is its size for flow control, including any padding."""
        self._unacknowledged += counted
        if self._unacknowledged >= WINDOW_BYTES // 4:
            self._h2.increment_flow_control_window(self._unacknowledged)
            self._unacknowledged = 0
        if rpc is None:
            return
        rpc.unacknowledged += counted - len(data)
        partial = rpc.partial
        partial += data
        while len(partial) >= _PREFIX.size:
            is_compressed, size = _PREFIX.unpack_from(partial)
            if is_compressed:
                return self.end(rpc, to_wire(Status.INTERNAL, "the response is compressed, which was not requested"))
            if size > MESSAGE_BYTES_MAX:
                why = f"a response of {size} bytes exceeds the limit of {MESSAGE_BYTES_MAX} bytes (MESSAGE_BYTES_MAX)"
                return self.end(rpc, to_wire(Status.RESOURCE_EXHAUSTED, why))
            if len(partial) < (end := _PREFIX.size + size):
                return
            rpc.inbox.append(bytes(partial[_PREFIX.size : end]))
            del partial[:end]

    def _send_unsent(self, rpc: Rpc) -> None:
        h2 = self._h2
        if (stream := h2.streams.get(rpc.id)) is None or not stream.open:  # The event of its end is still to come.
            return
        while rpc.unsent and (size := min(h2.local_flow_control_window(rpc.id), h2.max_outbound_frame_size)) > 0:
            if len(rpc.unsent) <= size:
                data, rpc.unsent = rpc.unsent, b""
            else:
                whole = memoryview(rpc.unsent)
                data, rpc.unsent = whole[:size], whole[size:]
            h2.send_data(rpc.id, bytes(data), end_stream=rpc.ends_after_unsent and not rpc.unsent)


def describe(cause: Exception) -> str:
    """Describe why a connection has failed."""
    if isinstance(cause, OSError) and cause.errno and str(cause.strerror).startswith("Connect call failed"):
        return os.strerror(cause.errno)  # asyncio has replaced the system's description with the address.
    return getattr(cause, "strerror", None) or str(cause) or type(cause).__name__


def status_of(headers: Iterable[tuple[bytes, bytes]]) -> Error | None:
    """Return the status with which these response headers or trailers end a call, or None if the call continues."""
    fields = dict(headers)
    if (code := fields.get(b"grpc-status")) is not None:
        number = int(code) if code.isdigit() and len(code) <= 2 else Status.UNKNOWN
        message = unquote(fields.get(b"grpc-message", b"").decode(errors="replace"))
        return Error(code=number, message=message or f"gRPC status {number}", detail=_detail_of(fields))
    if (http := fields.get(b":status", b"200")) != b"200":
        why = f"the server responded with HTTP status {http.decode(errors='replace'):.10} instead of a gRPC response"
        return Error(code=_STATUS_OF_HTTP.get(http, Status.UNKNOWN), message=why)
    if b":status" in fields and not fields.get(b"content-type", b"").startswith(b"application/grpc"):
        return to_wire(Status.UNKNOWN, "the response is not gRPC, so this is not a node's client address")
    return None


def _detail_of(fields: Mapping[bytes, bytes]) -> ErrorDetail:
    try:
        return ErrorDetail.FromString(base64.b64decode(fields.get(DETAIL_KEY.encode(), b"") + b"=="))
    except (DecodeError, ValueError):  # The metadata did not come from a node, so only the status is used.
        return ErrorDetail()


def _encode_timeout(seconds: float) -> bytes:
    """Format a `grpc-timeout` header, whose number has at most eight digits."""
    if seconds < 99_999:
        return b"%dm" % max(1, math.ceil(seconds * 1000))
    return b"%dS" % math.ceil(min(seconds, 99_999_999))
