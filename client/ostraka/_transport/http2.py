"""The client side of gRPC over one HTTP/2 connection, optionally with TLS. This module does no I/O.

Pass the bytes from the socket to `Http2.receive`, and write the result of `Http2.data_to_send` to it. The event loop
and a blocked thread can therefore drive the same connection, one at a time.

The `h2` library implements the settings, the headers and the states of streams. This module handles three kinds of
frame itself, and adds gRPC's message framing, deadlines and statuses:

- DATA and WINDOW_UPDATE, and thus flow control. Every call has them, and in `h2` they would cost half of its CPU time.
- GOAWAY, after which `h2` would end the open streams, although RFC 9113 lets them finish (python-hyper/h2#1181).

Flow control has a window for the connection and one for each call, in both directions:

                 the client may send               the client has yet to grant back
    connection   `_window`                         `_unacknowledged`, counted when data arrives
    call         `_initial_window + Rpc.credit`    `Rpc.unacknowledged`, counted when a message is taken

A call whose messages are not taken therefore stops only its own stream.
"""

import base64
import math
import os
import ssl
import struct
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, cast
from urllib.parse import unquote

from google.protobuf.message import DecodeError
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error, ProtocolError
from h2.settings import SettingCodes, Settings

from ostraka._protocol.tokens import Secret
from ostraka._transport import DETAIL_KEY, statuses
from ostraka.errors import Status, to_wire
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
_FRAME: Final = struct.Struct(">IBI")
"""The start of each HTTP/2 frame: its length in three bytes and its type in one, its flags, and its stream."""
_FIRST_WINDOW_BYTES: Final = 65_535
"""The size with which every flow-control window starts."""
_WHOLE_CONNECTION: Final = 0
"""The stream id of a frame that applies to the connection, and not to one of its streams."""

# Frame types
_DATA = 0
_SETTINGS = 4
_GOAWAY = 7
_WINDOW_UPDATE = 8

# Flags of a DATA frame
_END_STREAM = 1
_PADDED = 8


class Rpc:
    """The state of one gRPC call."""

    __slots__ = (
        "credit",
        "ends_after_unsent",
        "has_response",
        "id",
        "inbox",
        "partial",
        "status",
        "unacknowledged",
        "unsent",
    )

    def __init__(self, stream: int) -> None:
        self.id = stream
        self.inbox: deque[bytes] = deque()
        """The messages that have arrived. Remove them with `Http2.take`."""
        self.status: Error | None = None
        """How the call has ended, or None while it runs. The code 0 means success."""
        self.unsent: bytes | memoryview = b""
        """The data that waits for the flow-control window."""
        self.ends_after_unsent = False
        """Whether the client closes its side of the stream once `unsent` has been sent."""
        self.credit = 0
        """The bytes granted minus the bytes sent. It excludes the initial window, which the server can change."""
        self.has_response = False
        """Whether the server has sent headers, which shows that it has begun to process the call."""
        self.partial = bytearray()
        """The received bytes of a message that is still incomplete."""
        self.unacknowledged = 0
        """The bytes that have been consumed since the server's window for this call was last replenished."""


class TlsSession:
    """Encrypts and decrypts one connection in memory. Its methods raise `ssl.SSLError`."""

    def __init__(self, context: ssl.SSLContext, host: str | None) -> None:
        """Begin the client's side of a connection to `host`, or the server's side if `host` is None."""
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self.session = context.wrap_bio(self._incoming, self._outgoing, server_side=host is None, server_hostname=host)
        self.is_established = False
        self.has_peer_closed = False
        """Whether the peer has ended the session with the alert close_notify."""
        self.decrypt(b"")  # This starts the handshake.

    def decrypt(self, data: bytes | memoryview) -> bytes:
        """Process bytes from the socket, and return the plain text that they complete."""
        self._incoming.write(data)
        chunks = []
        try:
            if not self.is_established:
                self.session.do_handshake()
                if not self.session.server_side and self.session.selected_alpn_protocol() != "h2":
                    raise ssl.SSLError(0, "the server does not offer HTTP/2 (ALPN)")
                self.is_established = True
            while self._incoming.pending:
                chunk = self.session.read(READ_BYTES)
                chunks.append(chunk)
                self.has_peer_closed = not chunk
                if not chunk and self._incoming.pending:  # OpenSSL would never consume these bytes.
                    raise ssl.SSLError(0, "the peer has sent data after the end of the TLS session")
        except ssl.SSLWantReadError, ssl.SSLZeroReturnError:
            pass
        return b"".join(chunks)

    def encrypt(self, data: bytes) -> bytes:
        """Return the bytes for the socket that carry `data` and any pending part of the handshake."""
        if data:
            self.session.write(data)
        return self._outgoing.read()

    def close(self) -> bytes:
        """Return the last bytes for the socket: close_notify, or the alert of an earlier error. It does not raise."""
        with suppress(ssl.SSLError):
            self.session.unwrap()
        return self._outgoing.read()


class ForeignToken(Secret):
    """A token that another server, such as etcd, has issued in exchange for a password on the same connection.

    It is sent without the scheme `Bearer`, which etcd 3.4 does not accept, and also without TLS, as the password was.
    """

    __slots__ = ()


class _HeaderEncoder:
    """Wraps the HPACK encoder of `h2`, and encodes a token itself, because that encoder logs headers at level DEBUG.

    The token is a literal that is never indexed (RFC 7541, section 6.2.3), so neither the node nor a proxy puts it
    into a compression table.
    """

    _AUTHORIZATION: Final = b"\x1f\x08"
    """A never-indexed field whose name is entry 23 of the static table."""

    def __init__(self, encoder: Any) -> None:
        self._encoder = encoder
        self.token: str | None = None
        """The token for the next block of headers."""

    @property
    def header_table_size(self) -> int:
        return int(self._encoder.header_table_size)

    @header_table_size.setter
    def header_table_size(self, size: int) -> None:
        self._encoder.header_table_size = size

    def encode(self, headers: Iterable[tuple[bytes, bytes]]) -> bytes:
        block: bytes = self._encoder.encode(headers)
        if self.token is None:
            return block

        scheme = b"" if isinstance(self.token, ForeignToken) else b"Bearer "
        value = scheme + self.token.encode("ascii")
        return block + self._AUTHORIZATION + _encode_length(len(value)) + value


def _encode_length(length: int) -> bytes:
    """Encode the length of a string for HPACK (RFC 7541, section 5.1), in at most three bytes.

    The first byte holds up to 127. The rest follows in groups of 7 bits, whose highest bit announces another group.
    """
    if length < 127:
        return bytes([length])
    high, low = divmod(length - 127, 128)
    if high == 0:
        return bytes([127, low])
    return bytes([127, 0x80 | low, high])


class Http2:
    """The gRPC calls on one connection. No method raises: a failure sets `failure` and ends every call."""

    def __init__(self, authority: str, tls: TlsSession | None) -> None:
        self.authority: Final = authority
        self.rpcs: dict[int, Rpc] = {}
        """The calls that have not ended."""
        self.is_ready = False
        """Whether the server has completed the handshakes, so that calls can start."""
        self.is_draining = False
        """Whether the server accepts no further calls on this connection."""
        self.has_reached_node = False
        """Whether a node, as opposed to a proxy, has responded to any call."""
        self.last_status: Error | None = None
        """The last status with which the server has ended a call."""
        self.failure: Exception | None = None
        self.reads = 0
        """The number of times that bytes have arrived."""
        self._incoming = b""
        """The received bytes of a frame that is still incomplete."""
        self._outgoing = b""
        """The frames to send. They precede those that `h2` has buffered."""
        self._window = _FIRST_WINDOW_BYTES
        """The connection's flow-control window for sending."""
        self._initial_window = _FIRST_WINDOW_BYTES
        """The window for sending with which each stream starts, according to the server's settings."""
        self._tls = tls
        self._headers = (
            (b":authority", authority.encode()),
            (b"te", b"trailers"),
            (b"content-type", b"application/grpc"),
            (b"user-agent", b"ostraka-python"),
        )
        self._unacknowledged = 0
        """The bytes that have arrived since the server's window for the connection was last replenished."""

        configuration = H2Configuration(
            validate_outbound_headers=False,
            normalize_outbound_headers=False,
            validate_inbound_headers=False,  # An error message that ends with a space would break the connection.
            normalize_inbound_headers=False,
        )
        self._h2 = H2Connection(configuration)
        self._encoder = _HeaderEncoder(self._h2.encoder)
        self._h2.encoder = cast(Any, self._encoder)
        settings = {
            SettingCodes.ENABLE_PUSH: 0,
            SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
            SettingCodes.MAX_FRAME_SIZE: HTTP2_FRAME_BYTES_MAX,
        }
        self._h2.local_settings = Settings(client=True, initial_values=settings)
        self._h2.max_inbound_frame_size = HTTP2_FRAME_BYTES_MAX
        self._h2.initiate_connection()
        self._grant(_WHOLE_CONNECTION, WINDOW_BYTES - _FIRST_WINDOW_BYTES)

    @property
    def takes_rpcs(self) -> bool:
        """Whether another call can start on this connection."""
        has_capacity = len(self.rpcs) < self._h2.remote_settings.max_concurrent_streams
        return self.failure is None and not self.is_draining and has_capacity

    def start(self, method: str, timeout: float | None = None, token: str | None = None) -> Rpc:
        """Start a call, which requires `takes_rpcs`."""
        rpc = Rpc(self._h2.get_next_available_stream_id())
        scheme = b"http" if self._tls is None else b"https"
        headers = [(b":method", b"POST"), (b":scheme", scheme), (b":path", method.encode()), *self._headers]
        if timeout is not None:
            headers.append((b"grpc-timeout", _encode_timeout(timeout)))
        self._encoder.token = token
        self._h2.send_headers(rpc.id, headers)
        self.rpcs[rpc.id] = rpc
        self.is_draining = rpc.id + 2 > STREAM_ID_MAX  # A client uses only the odd ids.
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
            self._grant(rpc.id, rpc.unacknowledged)
            rpc.unacknowledged = 0
        return message

    def end(self, rpc: Rpc, status: Error) -> None:
        """End a call with `status`, and cancel it at the server if it still runs there. Only the first end counts."""
        if self.rpcs.pop(rpc.id, None) is None:
            return
        rpc.status = status
        rpc.unsent = b""

        stream = self._h2.streams.get(rpc.id)
        if self.failure is None and stream is not None and stream.open:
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
        plain = b""
        if self._tls is None or (self._tls.is_established and self.failure is None):
            plain = self._outgoing + self._h2.data_to_send()
            self._outgoing = b""
        try:
            return plain if self._tls is None else self._tls.encrypt(plain)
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
            plain = data if self._tls is None else self._tls.decrypt(data)
            self._receive_frames(self._incoming + plain)
        except ssl.SSLError as error:
            self.fail(error)
        except H2Error as error:
            self.fail(ConnectionError(f"the response is not valid HTTP/2 ({type(error).__name__})"))

    def _receive_frames(self, data: bytes) -> None:
        """Process the complete frames in `data`, and keep the rest."""
        # An HTTP/2 server begins with a SETTINGS frame, and the fourth byte of a frame is its type.
        if not self.is_ready and len(data) > 3 and data[3] != _SETTINGS:
            what = "speaks HTTP/1" if data.startswith(b"HTTP") else "does not speak HTTP/2"
            why = f"the server {what}, so it is neither a node's client port nor a gRPC proxy"
            self.fail(ConnectionError(why))
            return

        start = 0
        while len(data) - start >= _FRAME.size and self.failure is None:
            size_and_kind, flags, stream = _FRAME.unpack_from(data, start)
            size = size_and_kind >> 8
            kind = size_and_kind & 0xFF
            if size > HTTP2_FRAME_BYTES_MAX:
                raise ProtocolError
            end = start + _FRAME.size + size
            if end > len(data):
                break

            stream &= STREAM_ID_MAX  # The highest bit is reserved.
            payload = data[end - size : end]
            if kind == _DATA:
                self._receive_data(self.rpcs.get(stream), flags, payload)
            elif kind == _WINDOW_UPDATE:
                self._receive_window(stream, payload)
            elif kind == _GOAWAY:
                self._receive_goaway(payload)
            else:
                for event in self._h2.receive_data(data[start:end]):
                    self._handle(event)
            start = end
        self._incoming = data[start:]

    def _receive_window(self, stream: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise ProtocolError
        increment = int.from_bytes(payload) & STREAM_ID_MAX  # The highest bit is reserved here too.
        if not stream:  # This is `_WHOLE_CONNECTION`.
            self._window += increment
        elif stream in self.rpcs:
            self.rpcs[stream].credit += increment
        self._resume_sending()

    def _receive_goaway(self, payload: bytes) -> None:
        if len(payload) < 8:  # It begins with a stream id and an error code, of 4 bytes each.
            raise ProtocolError
        self.is_draining = True
        last_accepted = int.from_bytes(payload[:4]) & STREAM_ID_MAX

        # The server finishes the streams up to that id, and guarantees that it has not processed the later ones.
        unprocessed = [rpc for rpc in self.rpcs.values() if rpc.id > last_accepted]
        for rpc in unprocessed:
            why = "the node is closing the connection"
            self.end(rpc, to_wire(Status.UNAVAILABLE, why, surely_not_done=not rpc.has_response))

    def _handle(self, event: events.Event) -> None:
        if isinstance(event, events.RemoteSettingsChanged):
            self.is_ready = True
            self._initial_window = self._h2.remote_settings.initial_window_size
            self._resume_sending()
            return

        rpc = self.rpcs.get(getattr(event, "stream_id", 0))
        if rpc is None:
            return
        if isinstance(event, events.ResponseReceived | events.TrailersReceived):
            rpc.has_response = True
            status = status_of(event.headers)
            if status is None or status.detail.reason:  # The errors of a proxy have no reason.
                self.has_reached_node = True
            if status is not None:
                self.last_status = status
                self.end(rpc, status)
        elif isinstance(event, events.StreamEnded):
            self.end(rpc, _ended_without_status())
        elif isinstance(event, events.StreamReset):
            # REFUSED_STREAM does not prove that the call had no effect, because grpcio also uses it for UNAVAILABLE.
            why = f"the node reset the stream (HTTP/2 error {int(event.error_code)})"
            self.end(rpc, to_wire(Status.UNAVAILABLE, why))

    def _receive_data(self, rpc: Rpc | None, flags: int, data: bytes) -> None:
        # Even the data of a call that has ended counts toward the connection's window.
        self._unacknowledged += len(data)
        if self._unacknowledged >= WINDOW_BYTES // 4:
            self._grant(_WHOLE_CONNECTION, self._unacknowledged)
            self._unacknowledged = 0
        if rpc is None:
            return

        if flags & _PADDED:
            if not data or data[0] >= len(data):
                raise ProtocolError
            padding = data[0]
            rpc.unacknowledged += 1 + padding
            data = data[1 : len(data) - padding]
        self._divide_into_messages(rpc, data)
        if flags & _END_STREAM:
            self.end(rpc, _ended_without_status())

    def _divide_into_messages(self, rpc: Rpc, data: bytes) -> None:
        partial = rpc.partial
        partial += data
        while len(partial) >= _PREFIX.size:
            is_compressed, size = _PREFIX.unpack_from(partial)
            if is_compressed:
                self.end(rpc, to_wire(Status.INTERNAL, "the response is compressed, which was not requested"))
                return
            if size > MESSAGE_BYTES_MAX:
                why = f"a response of {size} bytes exceeds the limit of {MESSAGE_BYTES_MAX} bytes (MESSAGE_BYTES_MAX)"
                self.end(rpc, to_wire(Status.RESOURCE_EXHAUSTED, why))
                return

            end = _PREFIX.size + size
            if len(partial) < end:
                return
            rpc.inbox.append(bytes(memoryview(partial)[_PREFIX.size : end]))
            del partial[:end]

    def _resume_sending(self) -> None:
        for rpc in self.rpcs.values():
            if rpc.unsent:
                self._send_unsent(rpc)

    def _send_unsent(self, rpc: Rpc) -> None:
        """Send as much of a call's data as the flow-control windows allow."""
        # The frames that `h2` has buffered come first, because they may include the call's headers.
        frames: list[bytes | memoryview] = [self._outgoing, self._h2.data_to_send()]
        size_max = self._h2.max_outbound_frame_size
        while rpc.unsent:
            stream_window = self._initial_window + rpc.credit
            size = min(len(rpc.unsent), self._window, stream_window, size_max)
            if size <= 0:
                break

            header = _FRAME.pack(size << 8 | _DATA, 0, rpc.id)
            whole = memoryview(rpc.unsent)
            frames += [header, whole[:size]]
            rpc.unsent = whole[size:] or b""  # Even an empty view would keep the whole message in memory.
            rpc.credit -= size
            self._window -= size

        self._outgoing = b"".join(frames)
        if rpc.ends_after_unsent and not rpc.unsent:
            self._h2.end_stream(rpc.id)

    def _grant(self, stream: int, size: int) -> None:
        """Let the server send `size` more bytes on a stream, or on `_WHOLE_CONNECTION`."""
        payload = size.to_bytes(4)
        frame = _FRAME.pack(len(payload) << 8 | _WINDOW_UPDATE, 0, stream) + payload
        self._outgoing += self._h2.data_to_send() + frame


def _ended_without_status() -> Error:
    return to_wire(Status.UNAVAILABLE, "the node ended the stream without a status")


def describe(cause: Exception) -> str:
    """Describe why a connection has failed."""
    if isinstance(cause, OSError) and cause.errno and str(cause.strerror).startswith("Connect call failed"):
        return os.strerror(cause.errno)  # asyncio has replaced the system's description with the address.
    return getattr(cause, "strerror", None) or str(cause) or type(cause).__name__


def status_of(headers: Iterable[tuple[bytes, bytes]]) -> Error | None:
    """Return the status with which these response headers or trailers end a call, or None if the call continues.

    A gRPC status has the field `detail` only if the server has sent one.
    """
    fields = dict(headers)
    code = fields.get(b"grpc-status")
    if code is not None:
        number = int(code) if code.isdigit() and len(code) <= 2 else Status.UNKNOWN
        message = unquote(fields.get(b"grpc-message", b"").decode(errors="replace"))
        return Error(code=number, message=message or f"gRPC status {number}", detail=_detail_of(fields))

    http = fields.get(b":status", b"200")
    if http != b"200":
        return statuses.of_http(http.decode(errors="replace"))
    if b":status" in fields and not fields.get(b"content-type", b"").startswith(b"application/grpc"):
        return to_wire(Status.UNAVAILABLE, "the response is not gRPC, so this is not a node's client address")
    return None


def _detail_of(fields: Mapping[bytes, bytes]) -> ErrorDetail | None:
    try:
        padded = fields[DETAIL_KEY.encode()] + b"=="  # gRPC may omit the padding, and any excess is ignored.
        return ErrorDetail.FromString(base64.b64decode(padded))
    except KeyError, DecodeError, ValueError:  # The status did not come from a node.
        return None


def _encode_timeout(seconds: float) -> bytes:
    """Format a `grpc-timeout` header, whose number has at most eight digits."""
    if seconds < 99_999:
        return b"%dm" % max(1, math.ceil(seconds * 1000))
    return b"%dS" % math.ceil(min(seconds, 99_999_999))
