"""A gRPC client that lets a test control every HTTP/2 frame. It shares no code with the server.

    async with connect(address) as client:
        assert (await client.call("/test.Echo/Echo", b"hello")).messages == [b"hello"]
        stream = client.start("/test.Echo/Echo")
        client.send(frame(DATA, END_STREAM, stream, message(b"hello")))
        assert (await client.response(stream)).status == 0

The client reads only while the test waits for something. It fails the test if the server exceeds a flow-control window
or the frame size, or continues a stream that has ended.
"""

import asyncio
import ssl
import struct
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from urllib.parse import unquote

from hpack import Decoder, Encoder

# These values are defined in RFC 9113.
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM, ACK, END_HEADERS, PADDED, HAS_PRIORITY = 1, 1, 4, 8, 32
HEADER_TABLE_SIZE, ENABLE_PUSH, MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE = range(1, 6)
MAX_HEADER_LIST_SIZE = 6
NO_ERROR, PROTOCOL_ERROR, INTERNAL_ERROR, FLOW_CONTROL_ERROR, SETTINGS_TIMEOUT, STREAM_CLOSED = range(6)
FRAME_SIZE_ERROR, REFUSED_STREAM, CANCEL, COMPRESSION_ERROR, CONNECT_ERROR, ENHANCE_YOUR_CALM = range(6, 12)
NUMBER_MAX = 2**31 - 1
WINDOW_BYTES = 65_535
FRAME_BYTES = 16_384
FRAME_HEADER_BYTES = 9
CONNECTION = 0
"""The stream number that stands for the whole connection."""

MESSAGE_PREFIX = struct.Struct(">BI")
"""The prefix of a gRPC message: whether it is compressed, and its length."""

type Headers = Iterable[tuple[str, str | None]]
"""The headers of a request. They replace the usual ones of the same name, and the value None omits one."""


def frame(kind: int, flags: int = 0, stream: int = 0, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + payload


def settings(values: Mapping[int, int]) -> bytes:
    return frame(SETTINGS, payload=b"".join(struct.pack(">HI", name, value) for name, value in values.items()))


def reset(stream: int, code: int = CANCEL) -> bytes:
    return frame(RST_STREAM, 0, stream, code.to_bytes(4))


def padded(payload: bytes, size: int) -> bytes:
    """Return the payload of a frame that has the flag PADDED."""
    return bytes([size]) + payload + bytes(size)


def message(data: bytes, *, is_compressed: bool = False) -> bytes:
    """Return a message with gRPC's prefix."""
    return MESSAGE_PREFIX.pack(is_compressed, len(data)) + data


class Frame(NamedTuple):
    kind: int
    flags: int
    stream: int
    payload: bytes


class GoAway(NamedTuple):
    last_stream: int
    code: int
    text: bytes


@dataclass
class Response:
    """What the server has sent on one stream so far."""

    blocks: list[dict[str, str]] = field(default_factory=list)
    """The headers and the trailers. A trailers-only response has one block."""
    body: bytearray = field(default_factory=bytearray)
    reset: int | None = None
    """The error code of the first RST_STREAM."""
    has_ended: bool = False

    @property
    def status(self) -> int | None:
        return int(self.trailers["grpc-status"]) if "grpc-status" in self.trailers else None

    @property
    def details(self) -> str:
        return unquote(self.trailers.get("grpc-message", ""))

    @property
    def trailers(self) -> dict[str, str]:
        return self.blocks[-1] if self.blocks else {}

    @property
    def messages(self) -> list[bytes]:
        """The messages that have arrived completely."""
        found = []
        offset = 0
        while offset + MESSAGE_PREFIX.size <= len(self.body):
            is_compressed, size = MESSAGE_PREFIX.unpack_from(self.body, offset)
            start = offset + MESSAGE_PREFIX.size
            offset = start + size
            if offset > len(self.body):
                break
            assert not is_compressed, "responses are never compressed"
            found.append(bytes(self.body[start:offset]))
        return found


class Http2Client:
    """One connection. `send` writes any bytes, and the other methods follow the protocol."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.frames: list[Frame] = []
        """Every frame that has been received."""
        self.responses: defaultdict[int, Response] = defaultdict(Response)
        self.goaways: list[GoAway] = []
        self.server_settings: dict[int, int] = {}
        self.is_closed = False
        """Whether the server has closed the connection."""
        self.answers_pings = True
        self.opens_windows = True
        """Whether received data is answered with window updates."""
        self.encoder, self._decoder = Encoder(), Decoder(max_header_list_size=1 << 24)
        self._last_stream = -1
        self._block, self._block_flags = b"", 0
        self._own_settings: dict[int, int] = {}
        self._unacknowledged: list[Mapping[int, int]] = []
        self._may_send: Counter[int] = Counter()
        self._may_receive: Counter[int] = Counter()
        """The windows of each stream and of the connection (0), relative to their initial sizes."""

    def send(self, *data: bytes) -> None:
        """Write bytes. They do not count against the windows that `send_window` reports."""
        if not self.writer.is_closing():
            self.writer.write(b"".join(data))

    async def handshake(self, values: Mapping[int, int] | None = None) -> None:
        """Send the preface and these settings, and wait until the server has acknowledged them."""
        self.send(PREFACE)
        await self.change_settings(values or {})

    async def change_settings(self, values: Mapping[int, int]) -> None:
        """Send settings, and wait for their acknowledgement."""
        self._unacknowledged.append(values)
        self.send(settings(values))
        await self.until(lambda: not self._unacknowledged)

    async def round_trip(self) -> None:
        """Wait until the server has read all earlier frames. Unlike a ping, this is never against its policy."""
        await self.change_settings({})

    def new_stream(self) -> int:
        self._last_stream += 2
        return self._last_stream

    def header_block(self, path: str, headers: Headers = ()) -> bytes:
        """Encode the headers of a request. Blocks must be sent in the order in which they were encoded."""
        usual: dict[str, str | None] = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "test"}
        usual |= {"content-type": "application/grpc", "te": "trailers"}

        # The additional headers are a list, because a test may repeat a name.
        additional = []
        for name, value in headers:
            if name in usual:
                usual[name] = value
            else:
                additional.append((name, value))

        pairs = [(name, value) for name, value in (*usual.items(), *additional) if value is not None]
        return self.encoder.encode(pairs, huffman=False)

    def start(self, path: str, headers: Headers = (), *, end: bool = False) -> int:
        """Send the headers of a request, and return its stream."""
        stream = self.new_stream()
        block = self.header_block(path, headers)
        kind = HEADERS
        flags = END_STREAM if end else 0
        while len(block) > FRAME_BYTES:
            self.send(frame(kind, flags, stream, block[:FRAME_BYTES]))
            block = block[FRAME_BYTES:]
            kind, flags = CONTINUATION, 0
        self.send(frame(kind, flags | END_HEADERS, stream, block))
        return stream

    def send_window(self, stream: int) -> int:
        """Return how many bytes the server allows now on a stream, or on the connection (0)."""
        initial = self.server_settings.get(INITIAL_WINDOW_SIZE, WINDOW_BYTES) if stream else WINDOW_BYTES
        return min(WINDOW_BYTES + self._may_send[CONNECTION], initial + self._may_send[stream])

    def receive_window(self) -> int:
        """Return how many bytes this client allows now on the connection."""
        return WINDOW_BYTES + self._may_receive[CONNECTION]

    def send_data(self, stream: int, payload: bytes, flags: int = 0) -> None:
        """Send one DATA frame, and count it against the windows."""
        self._may_send.subtract({CONNECTION: len(payload), stream: len(payload)})
        self.send(frame(DATA, flags, stream, payload))

    async def send_body(self, stream: int, data: bytes, *, end: bool = True) -> None:
        """Send data as the windows allow, and stop early if the response ends."""
        response, at = self.responses[stream], 0
        while at < len(data):
            await self.until(lambda: response.has_ended or self.send_window(stream) > 0)
            if response.has_ended:
                return
            piece = data[at : at + min(FRAME_BYTES, self.send_window(stream))]
            at += len(piece)
            self.send_data(stream, piece, END_STREAM if end and at == len(data) else 0)
        if end and not data:
            self.send_data(stream, b"", END_STREAM)

    def grant(self, stream: int, size: int) -> None:
        """Let the server send `size` more bytes on a stream, or on the connection (0)."""
        self._may_receive[stream] += size
        self.send(frame(WINDOW_UPDATE, 0, stream, size.to_bytes(4)))

    async def call(self, path: str, request: bytes = b"", headers: Headers = ()) -> Response:
        """Send one message, and return the complete response."""
        stream = self.start(path, headers)
        await self.send_body(stream, message(request))
        return await self.response(stream)

    async def response(self, stream: int) -> Response:
        """Wait until the server has ended or reset a stream."""
        await self.until(lambda: self.responses[stream].has_ended)
        return self.responses[stream]

    async def until(self, condition: Callable[[], object]) -> None:
        """Receive frames until the condition holds. Raises ConnectionError if the connection is closed first."""
        while not condition():
            if await self.receive() is None:
                raise ConnectionError(f"the server closed the connection after {self.goaways}")

    async def until_closed(self) -> None:
        """Receive frames until the server closes the connection."""
        while await self.receive() is not None:
            pass

    async def receive(self) -> Frame | None:
        """Receive and record one frame. Return None if the server has closed the connection."""
        try:
            head = await self.reader.readexactly(FRAME_HEADER_BYTES)
            payload = await self.reader.readexactly(int.from_bytes(head[:3]))
        except asyncio.IncompleteReadError, OSError:
            self.is_closed = True
            return None
        assert len(payload) <= self._own_limit(MAX_FRAME_SIZE, FRAME_BYTES), "the frame is too large"

        kind, flags, stream = struct.unpack(">BBI", head[3:])
        received = Frame(kind, flags, stream, payload)
        self.frames.append(received)
        if received.kind in (DATA, HEADERS, CONTINUATION):
            self._on_response(received)
        else:
            self._on_control(received)
        return received

    def _own_limit(self, name: int, default: int) -> int:
        """Return the largest value of a setting that the server may be using."""
        announced = [values.get(name, 0) for values in self._unacknowledged]
        return max([self._own_settings.get(name, default), *announced])

    def _on_response(self, received: Frame) -> None:
        response = self.responses[received.stream]
        assert not response.has_ended, f"the stream {received.stream} has ended already"
        if received.kind == DATA:
            self._on_data(received, response)
        else:
            self._on_headers(received, response)

    def _on_data(self, received: Frame, response: Response) -> None:
        if received.payload:  # An empty frame is allowed even if a window is negative.
            self._use_windows(received.stream, len(received.payload))
        response.body += received.payload
        response.has_ended = bool(received.flags & END_STREAM)

    def _use_windows(self, stream: int, size: int) -> None:
        """Count received data against the windows of the connection and the stream, which it must not exceed."""
        self._may_receive.subtract({CONNECTION: size, stream: size})
        initial_sizes = ((CONNECTION, WINDOW_BYTES), (stream, self._own_limit(INITIAL_WINDOW_SIZE, WINDOW_BYTES)))
        for number, initial in initial_sizes:
            assert initial + self._may_receive[number] >= 0, f"the window of {number} was exceeded"
            if self.opens_windows:
                self.grant(number, size)

    def _on_headers(self, received: Frame, response: Response) -> None:
        """Collect a HEADERS frame and its CONTINUATION frames, and decode the block once it is complete."""
        if received.kind == HEADERS:
            self._block, self._block_flags = b"", received.flags
        self._block += received.payload
        if not received.flags & END_HEADERS:
            return

        pairs: Any = self._decoder.decode(self._block)
        headers: dict[str, str] = {}
        for name, value in pairs:
            headers[name] = f"{headers[name]},{value}" if name in headers else value
        response.blocks.append(headers)
        response.has_ended = bool(self._block_flags & END_STREAM)

    def _on_control(self, received: Frame) -> None:
        kind, flags, stream, payload = received
        if kind == SETTINGS and not flags & ACK:
            self.server_settings.update(struct.iter_unpack(">HI", payload))
            self.send(frame(SETTINGS, ACK))
        elif kind == SETTINGS and self._unacknowledged:
            self._own_settings.update(self._unacknowledged.pop(0))
        elif kind == PING and not flags & ACK and self.answers_pings:
            self.send(frame(PING, ACK, 0, payload))
        elif kind == WINDOW_UPDATE:
            self._may_send[stream] += int.from_bytes(payload)
        elif kind == RST_STREAM:
            response = self.responses[stream]
            if response.reset is None:
                response.reset = int.from_bytes(payload)
                response.has_ended = True
        elif kind == GOAWAY:
            last_stream, code = struct.unpack_from(">II", payload)
            self.goaways.append(GoAway(last_stream, code, text=payload[8:]))


@asynccontextmanager
async def connect(
    address: object, own: Mapping[int, int] | None = None, *, tls: ssl.SSLContext | None = None, handshake: bool = True
) -> AsyncIterator[Http2Client]:
    """Connect to an address whose text is `host:port`. With `handshake`, also exchange settings, and announce `own`."""
    host, _, port = str(address).rpartition(":")
    reader, writer = await asyncio.open_connection(host.strip("[]"), int(port), ssl=tls)
    try:
        client = Http2Client(reader, writer)
        if handshake:
            await client.handshake(own)
        yield client
    finally:
        writer.transport.abort()
        with suppress(OSError):
            await writer.wait_closed()
