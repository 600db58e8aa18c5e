"""Implements the transport with grpc.aio. This is the only module of the SDK that imports grpc.

Messages are passed as raw bytes, because `ostraka.transport.connection` serializes and parses the frames.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import grpc
from google.protobuf.message import DecodeError

from ostraka.clock import BootClock, Clock, SystemWallClock
from ostraka.errors import Status, to_wire
from ostraka.tls import GrpcCredentials, MadeOfFiles, Pem, Tls, default_ca_paths, default_cas, why_not_connected
from ostraka.transport import CONNECT_ATTEMPT_S, DETAIL_KEY, EXCHANGE, TransportError, process
from ostraka.transport.connect_failures import ConnectFailures
from ostraka.v1.common_pb2 import REASON_UNSPECIFIED, ErrorDetail
from ostraka.v1.exchange_pb2 import Error

MESSAGE_BYTES_MAX: Final = 8 * 1024 * 1024
KEEPALIVE_INTERVAL_MS: Final = 2000
KEEPALIVE_TIMEOUT_MS: Final = 5000
"""The time to wait for the acknowledgement of a keepalive ping.

A hung node is detected within this time plus `KEEPALIVE_INTERVAL_MS`. The timeout is the longer one because on a slow
link the acknowledgement is queued behind data.
"""
OPTIONS: Final = (
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    # A restarted node is found again quickly. Despite its name, the minimum is not a pause: it is the time limit for
    # the TCP, TLS and HTTP/2 handshakes together, and matches the limit that nodes apply.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 5000),
    ("grpc.max_reconnect_backoff_ms", 500),
    # A node that returns at another address is found by its name. This is the minimum interval between name lookups
    # after a failure; the default is 30 seconds.
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
    # The http_proxy variable is meant for web requests. Such a proxy would reject the calls to nodes.
    ("grpc.enable_http_proxy", 0),
    # The server must allow pings this often (grpc.http2.min_ping_interval_without_data_ms), or it closes connections.
    ("grpc.keepalive_time_ms", KEEPALIVE_INTERVAL_MS),
    # gRPC 1.76 applies only ping_timeout_ms, which defaults to a minute. The documented option is set to match.
    ("grpc.http2.ping_timeout_ms", KEEPALIVE_TIMEOUT_MS),
    ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_MS),
    ("grpc.http2.max_pings_without_data", 0),
    # Each client has its own connection, even if other code in the process connects to the same node.
    ("grpc.use_local_subchannel_pool", 1),
)

# The statuses with which gRPC reports a broken stream ("Stream removed", "RST_STREAM", "Internal error from Core"),
# depending on where it first notices the break. An error from a node always has an ErrorDetail.
_BREAKS: Final = frozenset((Status.CANCELLED, Status.UNKNOWN, Status.INTERNAL))
# The statuses with which gRPC reports a call that may never have reached its node.
_UNREACHED: Final = frozenset((Status.UNAVAILABLE, Status.DEADLINE_EXCEEDED))
_DISCONNECTED: Final = frozenset((grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.TRANSIENT_FAILURE))

BUNDLED_CAS: Final = Path(grpc.__file__).parent / "_cython" / "_credentials" / "roots.pem"
"""The path of the CA file that gRPC bundles and trusts by default. gRPC has no API for adding other CAs to it."""

CHANNEL_SECONDS_MIN: Final = 0.5
"""The minimum lifetime of a channel, so that a node that is down does not cost a name lookup for each call."""


class GrpcStream:
    """A `Stream` over grpc.aio: one running call of the Exchange RPC, which carries requests to a node."""

    def __init__(self, call: grpc.aio.StreamStreamCall[bytes, bytes]) -> None:
        self._call = call

    async def send(self, frame: bytes) -> None:
        try:
            await self._call.write(frame)
        except grpc.aio.AioRpcError as error:
            raise TransportError(_stream_error(error)) from error
        except asyncio.InvalidStateError as over:  # gRPC raises this if the call already has a status.
            raise TransportError(to_wire(Status.UNAVAILABLE, "the node ended the stream")) from over

    async def receive(self) -> bytes:
        try:
            frame = await self._call.read()
        except grpc.aio.AioRpcError as error:
            raise TransportError(_stream_error(error)) from error
        if isinstance(frame, bytes):
            return frame
        raise TransportError(to_wire(Status.UNAVAILABLE, "the node ended the stream"))

    def close(self) -> None:
        self._call.cancel()


@dataclass(slots=True, eq=False)
class _Channel:
    """A channel to one node, and those of its calls that may still be running."""

    channel: grpc.aio.Channel
    credentials: grpc.ChannelCredentials | None
    made: float
    calls: list[grpc.aio.Call] = field(default_factory=list)

    def add(self, call: grpc.aio.Call) -> None:
        self.calls = [each for each in self.calls if not each.done()]
        self.calls.append(call)


class GrpcTransport:
    """A `Transport` that keeps one gRPC channel for each address.

    A channel is replaced when the certificates change, and when it cannot reach its node. After a failed name lookup,
    gRPC would otherwise wait for up to two minutes before the next one, regardless of its options.
    """

    def __init__(self, clock: Clock | None = None, tls: Tls | None = None) -> None:
        """Create a gRPC transport, which is unencrypted if `tls` is None. Raises CertificateError."""
        self._clock = BootClock() if clock is None else clock
        self._tls = tls
        self._credentials = None if tls is None else _credentials(tls)
        self._channels: dict[str, _Channel] = {}
        self._failures: dict[str, ConnectFailures] = {}
        self._current_credentials: grpc.ChannelCredentials | None = None

    async def open(self, address: str) -> GrpcStream:
        channel = self._channel(address)
        exchange: grpc.aio.StreamStreamMultiCallable[bytes, bytes] = channel.channel.stream_stream(EXCHANGE)
        call = exchange()
        channel.add(call)
        try:
            await call.wait_for_connection()
        except grpc.aio.AioRpcError as error:
            mapped = _stream_error(error)
            mapped.message = self._explain(address, mapped.message)
            self._not_reached(address, call)
            raise TransportError(mapped) from error
        except asyncio.CancelledError:
            call.cancel()
            self._not_reached(address, call)
            raise
        self._failures.pop(address, None)
        return GrpcStream(call)

    async def unary(self, address: str, method: str, request: bytes, timeout: float) -> bytes:
        self._drop_unused_channels()
        channel = self._channel(address)
        function: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.channel.unary_unary(method)
        call = function(request, timeout=timeout)
        channel.add(call)
        try:
            response = await call
        except grpc.aio.AioRpcError as error:
            mapped = _error(error)
            if mapped.code in _UNREACHED and mapped.detail.reason == REASON_UNSPECIFIED:
                mapped.message = self._explain(address, mapped.message)
                self._not_reached(address, call)
            raise TransportError(mapped) from error
        except asyncio.CancelledError as cancelled:
            if _cancelled_by_caller():
                raise
            why = "the connection was closed on this side"  # gRPC reports this by cancelling the call's task.
            raise TransportError(to_wire(Status.UNAVAILABLE, why)) from cancelled
        self._failures.pop(address, None)
        return response

    async def close(self) -> None:
        if process.is_lost():  # The channels belong to the parent process, which closing them would disturb.
            return
        channels = list(self._channels.values())
        self._channels.clear()
        for each in channels:
            await each.channel.close()

    def _channel(self, address: str) -> _Channel:
        """Return the channel for a new call. Raises TransportError during the backoff after a failed handshake."""
        channel = self._channels.get(address)
        credentials = None if self._credentials is None else self._credentials.get()
        if credentials is not self._current_credentials:  # The new certificates may have fixed the failures.
            self._current_credentials = credentials
            self._failures.clear()
        if (details := self._paused_by(address)) is not None:
            raise TransportError(to_wire(Status.UNAVAILABLE, why_not_connected(details, self._tls)))
        if channel is None or channel.credentials is not credentials:
            process.mark_used()
            made = (
                grpc.aio.insecure_channel(address, options=OPTIONS)
                if credentials is None
                else grpc.aio.secure_channel(address, credentials, options=OPTIONS)
            )
            channel = self._channels[address] = _Channel(made, credentials, self._clock.now())
        return channel

    def _drop_unused_channels(self) -> None:
        """Drop the old channels that have neither calls nor a connection, such as those of removed nodes.

        gRPC would otherwise keep trying to connect to their addresses.
        """
        made_before = self._clock.now() - CONNECT_ATTEMPT_S
        for address, each in list(self._channels.items()):
            is_unused = each.made < made_before and all(call.done() for call in each.calls)
            if is_unused and each.channel.get_state() in _DISCONNECTED:
                del self._channels[address]

    def _explain(self, address: str, details: str) -> str:
        """Record a failure to reach a node, and return the message for it."""
        failures = self._failures.setdefault(address, ConnectFailures())
        return why_not_connected(failures.record(details, self._clock.now()), self._tls)

    def _paused_by(self, address: str) -> str | None:
        failures = self._failures.get(address)
        return None if failures is None else failures.paused_by(self._clock.now())

    def _not_reached(self, address: str, failed: grpc.aio.Call) -> None:
        """Drop the channel of a failed call, unless it is new, may still connect, or carries other calls.

        After a failed handshake, even a new channel is dropped, because it would keep reconnecting in the background.
        gRPC closes a channel that is no longer referenced. Calling its `close` method would scan all tasks of the loop.
        """
        channel = self._channels.get(address)
        if channel is None or failed not in channel.calls:
            return
        has_failed = channel.channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE
        is_new = self._clock.now() < channel.made + (CHANNEL_SECONDS_MIN if has_failed else CONNECT_ATTEMPT_S)
        if is_new and self._paused_by(address) is None:
            return
        if all(call.done() for call in channel.calls if call is not failed):
            del self._channels[address]


def _credentials(tls: Tls) -> GrpcCredentials[grpc.ChannelCredentials]:
    """Return credentials that follow the files of `tls`, or else the default CAs. Raises CertificateError."""
    defaults = default_ca_paths(BUNDLED_CAS) if tls.ca is None else []

    def read() -> Pem:
        return tls.read()._replace(ca=default_cas(defaults)) if defaults else tls.read()

    def make(pem: Pem) -> grpc.ChannelCredentials:
        return grpc.ssl_channel_credentials(pem.ca or None, pem.key or None, pem.cert or None)

    return GrpcCredentials(MadeOfFiles([*tls.files, *defaults], read), make, SystemWallClock())


def _cancelled_by_caller() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _error(error: grpc.aio.AioRpcError) -> Error:
    """Convert a gRPC exception to an `Error` message, including any valid ErrorDetail in its trailing metadata."""
    detail = ErrorDetail()
    for key, value in error.trailing_metadata():
        if key == DETAIL_KEY and isinstance(value, bytes):
            try:
                detail = ErrorDetail.FromString(value)
            except DecodeError:
                detail = ErrorDetail()  # The metadata did not come from a node, so only the status is used.
    code: int = error.code().value[0]
    return Error(code=code, message=error.details() or error.code().name, detail=detail)


def _stream_error(error: grpc.aio.AioRpcError) -> Error:
    """Convert a stream's gRPC error to an `Error`. A status that only means a broken stream becomes UNAVAILABLE."""
    mapped = _error(error)
    if mapped.code in _BREAKS and mapped.detail.reason == REASON_UNSPECIFIED:
        mapped.code = Status.UNAVAILABLE
    return mapped
