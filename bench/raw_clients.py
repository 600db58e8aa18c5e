"""Clients that use a socket directly, so that one process can hold 10,000 of them with little CPU time."""

import asyncio
import base64
import json
import socket
import ssl
import struct
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import cast

from hpack import Encoder

from ostraka._transport.http2 import TlsSession
from ostraka.v1.exchange_pb2 import ExchangeRequest, ExchangeResponse
from ostraka.v1.watch_pb2 import WatchRequest
from ostraka_server.api.http2 import frames
from ostraka_server.api.http2.frames import frame
from ostraka_server.wire import etcd_pb2 as etcd

WATCHED_KEY, WATCHED_VALUE = b"watched", b"changed value"
"""Every watch waits for this put."""

_ids = Random()


@dataclass(frozen=True, slots=True)
class Kind:
    """What a client does once it has connected. It is ready when each of its streams has had a response."""

    path: str = ""
    streams: int = 0
    request: Callable[[], bytes] = bytes
    is_json: bool = False


def _register() -> bytes:
    request = ExchangeRequest()
    request.calls.add(id=1).command.register.client = _ids.getrandbits(63)
    return request.SerializeToString()


def _json_watch() -> bytes:
    return json.dumps({"create_request": {"key": base64.b64encode(WATCHED_KEY).decode()}}).encode()


CONNECTION = Kind()
SDK = Kind("/ostraka.v1.Exchange/Exchange", 1, _register)
WATCHER = Kind("/ostraka.v1.Watch/Watch", 2, WatchRequest(key=WATCHED_KEY).SerializeToString)
ETCD_WATCHER = Kind(
    "/etcdserverpb.Watch/Watch",
    2,
    etcd.WatchRequest(create_request=etcd.WatchCreateRequest(key=WATCHED_KEY)).SerializeToString,
)
JSON_WATCHER = Kind("/v3/watch", 1, _json_watch, is_json=True)


def header_block(kind: Kind) -> bytes:
    """Return the encoded headers of a kind's streams. Like Kubernetes, they ask etcd's API to require a leader."""
    headers = {":method": "POST", ":scheme": "http", ":path": kind.path, ":authority": "node"}
    headers |= {"content-type": "application/grpc", "te": "trailers", "hasleader": "true"}
    return Encoder().encode(headers.items())


class RawClient(asyncio.Protocol):
    """One connection. `ready` says whether its streams have started, and `notified` completes with their events."""

    _transport: asyncio.Transport

    def __init__(self, kind: Kind, block: bytes, tls: ssl.SSLContext | None, host: str) -> None:
        loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[bool] = loop.create_future()
        self.notified: asyncio.Future[None] = loop.create_future()
        self.is_broken = False
        """Whether the connection or one of its streams has ended."""
        self._kind = kind
        self._block = block
        self._tls = None if tls is None else TlsSession(tls, host)
        self._unsent = self._input = b""
        self._responses = self._events = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        reset_on_close = struct.pack("ii", 1, 0)  # Otherwise closed connections would use up the local ports.
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, reset_on_close)
        self._send(self._http_request() if self._kind.is_json else self._grpc_requests())

    def connection_lost(self, error: Exception | None) -> None:
        self._settle(is_ready=False)

    def data_received(self, data: bytes) -> None:
        if self._tls is not None:
            data = self._tls.decrypt(data)
            self._send(b"")
        if self._kind.is_json:
            self._on_json(data)
            return
        self._input += data
        while len(self._input) >= (end := frames.HEAD.size + int.from_bytes(self._input[:3])):
            payload = self._input[frames.HEAD.size : end]
            kind = self._input[3]
            flags = self._input[4]
            self._input = self._input[end:]
            self._on_frame(kind, flags, payload)

    def ping(self) -> None:
        """Send a keepalive ping."""
        self._send(frame(frames.PING, 0, 0, bytes(8)))

    def close(self) -> None:
        """Reset the connection."""
        self._transport.abort()

    def _http_request(self) -> bytes:
        body = self._kind.request()
        return f"POST {self._kind.path} HTTP/1.1\r\nHost: node\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body

    def _grpc_requests(self) -> bytes:
        data = frames.PREFACE + frame(frames.SETTINGS, 0, 0, b"")
        for stream in range(1, 2 * self._kind.streams, 2):
            message = self._kind.request()
            data += frame(frames.HEADERS, frames.END_HEADERS, stream, self._block)
            data += frame(frames.DATA, 0, stream, len(message).to_bytes(5) + message)
        return data

    def _send(self, data: bytes) -> None:
        if self._tls is not None:
            unsent = self._unsent + data
            plain, self._unsent = (unsent, b"") if self._tls.is_established else (b"", unsent)
            data = self._tls.encrypt(plain)
        if data and not self._transport.is_closing():
            self._transport.write(data)

    def _on_json(self, data: bytes) -> None:
        if b'"created"' in data or b'"error"' in data or b'"canceled"' in data:
            self._settle(is_ready=b'"error"' not in data and b'"canceled"' not in data)
        elif b'"events"' in data:
            self.notified.set_result(None)

    def _on_frame(self, kind: int, flags: int, payload: bytes) -> None:
        if kind in (frames.SETTINGS, frames.PING) and not flags & frames.ACK:
            self._send(frame(kind, frames.ACK, 0, payload if kind == frames.PING else b""))
        elif kind == frames.SETTINGS and not self._kind.streams:
            self._settle(is_ready=True)
        elif kind == frames.RST_STREAM or (kind == frames.HEADERS and flags & frames.END_STREAM):
            self._settle(is_ready=False)
        elif kind == frames.DATA:
            self._on_message(payload[5:])

    def _on_message(self, message: bytes) -> None:
        if WATCHED_VALUE in message:
            self._events += 1
            if self._events == self._kind.streams:
                self.notified.set_result(None)
        elif self._kind is SDK and ExchangeResponse.FromString(message).replies[0].HasField("error"):
            self._settle(is_ready=False)
        else:
            self._responses += 1
            if self._responses == self._kind.streams:
                self._settle(is_ready=True)

    def _settle(self, *, is_ready: bool) -> None:
        self.is_broken |= not is_ready
        if not self.ready.done():
            self.ready.set_result(is_ready)
