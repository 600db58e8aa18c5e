"""A client that only puts through etcd's API, on one HTTP/2 connection.

etcd's Python clients need most of a core for 3,000 requests/s, so their own queues would dominate a latency.
"""

import asyncio
from collections import deque
from dataclasses import dataclass
from typing import cast

import hpack

from ostraka.errors import OutcomeUnknown
from ostraka_server.api.http2 import frames
from ostraka_server.wire.etcd_pb2 import PutRequest

STREAMS_MAX = 1000

_HEADERS = (
    (":method", "POST"),
    (":scheme", "http"),
    (":path", "/etcdserverpb.KV/Put"),
    (":authority", "node"),
    ("content-type", "application/grpc"),
    ("te", "trailers"),
)


@dataclass(slots=True)
class _Put:
    unsent: memoryview
    done: asyncio.Future[None]
    granted_bytes: int = 0
    """The updates of the stream's window, minus the bytes that have been sent."""
    has_response: bool = False


class EtcdPuts(asyncio.Protocol):
    """One connection. Its own window is so large that the responses of a benchmark never exhaust it."""

    _transport: asyncio.Transport

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._input = b""
        self._output: list[bytes] = []
        self._waiting = deque[_Put]()
        self._open: dict[int, _Put] = {}
        self._sending: dict[int, _Put] = {}
        self._next_stream = 1

        # As with gRPC's own clients, the first request adds its headers to the table, and the others refer to them.
        encoder = hpack.Encoder()
        self._first_headers = encoder.encode(_HEADERS)
        self._later_headers = encoder.encode(_HEADERS)

        self._window_bytes = frames.DEFAULT_WINDOW_BYTES
        self._settings = {frames.INITIAL_WINDOW_SIZE: self._window_bytes, frames.MAX_CONCURRENT_STREAMS: STREAMS_MAX}

    @classmethod
    async def connect(cls, endpoint: str) -> EtcdPuts:
        host, _, port = endpoint.rpartition(":")
        _, client = await asyncio.get_running_loop().create_connection(cls, host, int(port))
        return client

    async def put(self, key: str, value: bytes) -> None:
        """Put a key. Raises OutcomeUnknown."""
        if self._transport.is_closing():
            raise OutcomeUnknown("the connection is closed")
        message = PutRequest(key=key.encode(), value=value).SerializeToString()
        put = _Put(memoryview(len(message).to_bytes(5) + message), self._loop.create_future())
        self._waiting.append(put)
        self._send_requests()
        await put.done

    def close(self) -> None:
        self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.write(frames.PREFACE)
        self._send(frames.SETTINGS, 0, 0, b"")
        self._send(frames.WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4))

    def connection_lost(self, exc: Exception | None) -> None:
        for put in (*self._open.values(), *self._waiting):
            if not put.done.done():
                put.done.set_exception(OutcomeUnknown("the connection has closed before the response"))

    def data_received(self, data: bytes) -> None:
        data = self._input + data
        offset = 0
        while len(data) >= (start := offset + frames.HEAD.size):
            length_and_kind, flags, stream = frames.HEAD.unpack_from(data, offset)
            length, kind = divmod(length_and_kind, 256)
            if len(data) < start + length:
                break
            offset = start + length
            self._on_frame(kind, flags, stream, data[start:offset])
        self._input = data[offset:]
        self._send_requests()

    def _on_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == frames.SETTINGS and not flags & frames.ACK:
            self._settings.update(frames.SETTING.iter_unpack(payload))
            self._send(kind, frames.ACK, 0, b"")
        elif kind == frames.PING and not flags & frames.ACK:
            self._send(kind, frames.ACK, 0, payload)
        elif kind == frames.WINDOW_UPDATE and not stream:
            self._window_bytes += int.from_bytes(payload)
        elif (put := self._open.get(stream)) is None:
            return
        elif kind == frames.WINDOW_UPDATE:
            put.granted_bytes += int.from_bytes(payload)
        elif kind == frames.DATA:
            put.has_response = True
        elif kind == frames.RST_STREAM or (kind == frames.HEADERS and flags & frames.END_STREAM):
            del self._open[stream]
            self._sending.pop(stream, None)
            if put.has_response:
                put.done.set_result(None)
            else:
                put.done.set_exception(OutcomeUnknown("the put has ended without a response"))

    def _send_requests(self) -> None:
        """Open streams and send their messages, as far as the server's limits allow."""
        while self._waiting and len(self._open) < self._settings[frames.MAX_CONCURRENT_STREAMS]:
            stream = self._next_stream
            self._next_stream += 2
            self._open[stream] = self._sending[stream] = self._waiting.popleft()
            headers = self._first_headers if stream == 1 else self._later_headers
            self._send(frames.HEADERS, frames.END_HEADERS, stream, headers)

        for stream, put in list(self._sending.items()) if self._window_bytes else ():
            stream_bytes = self._settings[frames.INITIAL_WINDOW_SIZE] + put.granted_bytes
            allowed_bytes = max(0, min(len(put.unsent), stream_bytes, self._window_bytes))
            put.granted_bytes -= allowed_bytes
            self._window_bytes -= allowed_bytes
            while size := min(allowed_bytes, frames.DEFAULT_FRAME_BYTES):
                part, put.unsent = put.unsent[:size], put.unsent[size:]
                self._send(frames.DATA, 0 if put.unsent else frames.END_STREAM, stream, bytes(part))
                allowed_bytes -= size
            if not put.unsent:
                del self._sending[stream]

    def _send(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        """Queue a frame. Those of one iteration of the event loop share a write."""
        if not self._output:
            self._loop.call_soon(self._write)
        self._output.append(frames.frame(kind, flags, stream, payload))

    def _write(self) -> None:
        self._transport.write(b"".join(self._output))
        self._output.clear()
