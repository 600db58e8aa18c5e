"""The RPC engine that uses grpcio's server."""

import os
from math import inf
from types import SimpleNamespace

import grpc
from grpc_channelz.v1.channelz import ChannelzServicer
from grpc_channelz.v1.channelz_pb2 import GetServerSocketsRequest, GetServersRequest

from ostraka._util.clock import Clock, SystemWallClock
from ostraka_server.api.capacity import ConnectionQuota
from ostraka_server.api.grpc.interceptor import Interceptor
from ostraka_server.api.grpc.metered_stream import MeteredStreams
from ostraka_server.api.grpc.policy import AHEAD_BYTES_MAX, METADATA_BYTES_MAX, PING_INTERVAL_MIN_MS, RpcPolicy
from ostraka_server.config import Address, Limits
from ostraka_server.tls.certificates import Certificates
from ostraka_server.tls.grpcio_credentials import GrpcCredentials, Pem

COUNT_INTERVAL_S = 5.0
"""The shortest time between two counts. A count takes time in proportion to the number of connections."""

_IGNORES_ERRORS = SimpleNamespace(set_code=lambda code: None, set_details=lambda details: None)
"""The context of a call to channelz. The call then returns None if it fails, as it does for a stopped server."""

_UNLIMITED = 2**31 - 1


class GrpcioServer:
    """A `grpc.aio.Server` with this node's limits. It implements `server.Server`."""

    def __init__(
        self,
        interceptor: Interceptor,
        limits: Limits,
        policy: RpcPolicy,
        clock: Clock,
        files: ConnectionQuota | None = None,
    ) -> None:
        """Create the server. It cannot count its connections in `files`, so no other server may share that quota."""
        connections_max = min(limits.connections_allowed, _UNLIMITED if files is None else files.limit)
        options = _options(limits, policy, connections_max)
        self._server = grpc.aio.server(handlers=(MeteredStreams(interceptor),), options=list(options.items()))
        self.times_full = ConnectionLimit(connections_max, clock).times_reached

    def bind(self, address: Address, certificates: Certificates | None) -> int:
        try:
            if certificates is None:
                return self._server.add_insecure_port(str(address))
            return self._server.add_secure_port(str(address), _credentials(certificates))
        except RuntimeError as error:
            raise OSError(str(error)) from error

    async def start(self) -> None:
        await self._server.start()

    async def stop(self, grace: float | None) -> None:
        await self._server.stop(grace)


def _options(limits: Limits, policy: RpcPolicy, connections_max: int) -> dict[str, int]:
    return {
        "grpc.so_reuseport": 0,  # Otherwise a second node on the same port would silently get half of the RPCs.
        "grpc.max_receive_message_length": policy.request_bytes_max,
        "grpc.max_send_message_length": -1,  # The services limit the size of their responses.
        "grpc.max_concurrent_streams": limits.streams_per_connection_max or _UNLIMITED,  # It cannot change later.
        # Otherwise a stream that has ended counts toward that limit until the garbage collector frees its context.
        "grpc.http.overload_protection": 0,
        "grpc.http2.bdp_probe": 0,  # Otherwise the windows would grow, and hold data that admission control cannot see.
        "grpc.http2.lookahead_bytes": AHEAD_BYTES_MAX,
        "grpc.max_metadata_size": METADATA_BYTES_MAX,
        "grpc.absolute_max_metadata_size": METADATA_BYTES_MAX,  # Otherwise larger metadata fails at random.
        "grpc.max_allowed_incoming_connections": connections_max,
        "grpc.max_connection_idle_ms": limits.connection_idle_ms,
        "grpc.max_connection_age_ms": _UNLIMITED if policy.age_ms is None else policy.age_ms,
        "grpc.max_connection_age_grace_ms": _UNLIMITED if policy.age_ms is None else policy.age_grace_ms,
        "grpc.server_handshake_timeout_ms": policy.handshake_timeout_ms,
        "grpc.keepalive_time_ms": policy.ping_after_ms,
        # gRPC 1.76 applies only ping_timeout_ms, which defaults to a minute. The documented option is set to match.
        "grpc.http2.ping_timeout_ms": policy.ping_timeout_ms,
        "grpc.keepalive_timeout_ms": policy.ping_timeout_ms,
        "grpc.keepalive_permit_without_calls": 1,
        "grpc.http2.min_ping_interval_without_data_ms": PING_INTERVAL_MIN_MS,
        "grpc.http2.max_ping_strikes": policy.ping_strikes_max,
    }


def _credentials(certificates: Certificates) -> grpc.ServerCredentials:
    """Return the TLS credentials for a gRPC port. Changed certificate files are reloaded for later connections."""
    configuration = _TlsConfiguration(certificates)
    return grpc.dynamic_ssl_server_credentials(
        configuration.in_use,
        configuration.fetch_if_changed,  # type: ignore[arg-type]  # The type stubs omit None.
        require_client_authentication=bool(certificates.client_ca_files),
    )


class _TlsConfiguration:
    """The TLS configuration of one port, which follows the certificate files."""

    def __init__(self, certificates: Certificates) -> None:
        self._latest = GrpcCredentials(certificates.for_grpcio(), _configuration_of, SystemWallClock())
        self.in_use = self._latest.get()
        """The configuration that gRPC was last given."""

    def fetch_if_changed(self) -> grpc.ServerCertificateConfiguration | None:
        """Return the new TLS configuration, or None if it is unchanged. gRPC calls this for each connection."""
        before = self.in_use
        self.in_use = self._latest.get()
        return None if self.in_use is before else self.in_use


def _configuration_of(pem: Pem) -> grpc.ServerCertificateConfiguration:
    return grpc.ssl_server_certificate_configuration([(pem.key, pem.cert)], pem.ca or None)


class ConnectionLimit:
    """Detects that grpcio is at its limit of connections by counting them, because grpcio rejects them silently."""

    def __init__(self, connections_max: int, clock: Clock) -> None:
        self._connections_max = connections_max
        self._clock = clock
        self._counted_at = -inf
        self._times_reached = 0

    def times_reached(self) -> int:
        """Count the connections if that is due, and return how often a server has been found at the limit."""
        if self._clock.now() >= self._counted_at + COUNT_INTERVAL_S:
            self._counted_at = self._clock.now()
            if self._may_be_reached() and _most_connections() >= self._connections_max:
                self._times_reached += 1
        return self._times_reached

    def _may_be_reached(self) -> bool:
        """Return whether the process has enough open files to be at the limit. This is cheaper than a count."""
        try:
            return len(os.listdir("/dev/fd")) >= self._connections_max
        except OSError:
            return True


def _most_connections() -> int:
    """Return the highest number of connections that any grpcio server of this process has."""
    found = ChannelzServicer.GetServers(GetServersRequest(), _IGNORES_ERRORS)
    servers = found.server if found else ()
    return max((_connections_of(server.ref.server_id) for server in servers), default=0)


def _connections_of(server: int) -> int:
    count = 0
    request = GetServerSocketsRequest(server_id=server)
    while True:
        page = ChannelzServicer.GetServerSockets(request, _IGNORES_ERRORS)
        if page is None or not page.socket_ref:
            return count
        count += len(page.socket_ref)
        request.start_socket_id = page.socket_ref[-1].socket_id + 1
