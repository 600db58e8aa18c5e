"""Shares the port of the engine with an HTTP server, which gets everything that is not gRPC."""

import asyncio
import ssl
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol

from ostraka._transport.http2 import TlsSession
from ostraka_server.api.capacity import ConnectionQuota
from ostraka_server.api.http2.frames import Headers
from ostraka_server.api.http2.protocol import Http2Stream, Receiver

if TYPE_CHECKING:
    from ostraka_server.api.grpc.builtin.connection import GrpcConnection


class Guest(Protocol):
    """An HTTP server on the port of a gRPC server."""

    quota: ConnectionQuota
    """The connections of the port, in which both servers count theirs."""

    def new_connection(self) -> asyncio.Protocol:
        """Return the protocol that takes over a connection which does not begin with HTTP/2's preface."""

    def accept_stream(self, host: GrpcConnection, stream: Http2Stream, headers: Headers) -> Receiver | None:
        """Start to serve an HTTP/2 request that is not an RPC, or return None to refuse it."""


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """Continues the TLS session of a connection that a guest has taken over.

    It is the protocol of the socket, and the transport of the guest's `protocol`.
    """

    def __init__(
        self, socket: asyncio.Transport, tls: TlsSession, protocol: asyncio.Protocol, extra_info: Mapping[str, Any]
    ) -> None:
        super().__init__(extra_info)
        self._socket = socket
        self._tls = tls
        self._protocol = protocol

    # The socket's protocol

    def data_received(self, data: bytes) -> None:
        try:
            plain = self._tls.decrypt(data)
        except ssl.SSLError:
            return self.abort()
        self.write(b"")  # TLS may have a reply of its own.
        if plain:
            self._protocol.data_received(plain)
        if self._tls.has_peer_closed:
            self.abort()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        self._protocol.connection_lost(error)
        del self._protocol  # This breaks a reference cycle.

    # The guest's transport

    def write(self, data: bytes | bytearray | memoryview) -> None:
        try:
            encrypted = self._tls.encrypt(bytes(data))
        except ssl.SSLError:
            return self.abort()
        if encrypted and not self.is_closing():
            self._socket.write(encrypted)

    def can_write_eof(self) -> bool:
        return False

    def pause_reading(self) -> None:
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        self._socket.resume_reading()

    def is_closing(self) -> bool:
        return self._socket.is_closing()

    def close(self) -> None:
        if not self.is_closing():
            self._socket.write(self._tls.close())
            self._socket.close()

    def abort(self) -> None:
        self._socket.abort()
