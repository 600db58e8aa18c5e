"""Creates gRPC servers and their ports, with limits on everything that a client can consume."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable, Mapping

import grpc

from ostraka.clock import BootClock, SystemWallClock
from ostraka.tls import GrpcCredentials, MadeOfFiles, Pem, Tls
from ostraka_server.access.guard import Guard
from ostraka_server.api import PortTaken
from ostraka_server.api.grpc.interceptor import NATIVE, Conventions, Interceptor, RpcStats
from ostraka_server.api.grpc.orca import Load
from ostraka_server.config import Address, Limits
from ostraka_server.tls.certificates import Certificates

Server = grpc.aio.Server

AHEAD_BYTES_MAX = 32 << 10
"""The flow-control window of a stream: how much a client may send beyond the message that is being read."""

METADATA_BYTES_MAX = 16 << 10

PING_INTERVAL_MIN_MS = 1000
"""The minimum interval between a client's HTTP/2 pings while it sends no data.

A client is disconnected after `PING_STRIKES_MAX` violations.
"""

PING_STRIKES_MAX = 2

HANDSHAKE_TIMEOUT_MS = 5000
"""A connection that has not completed the HTTP/2 handshake within this time is closed."""

DEAD_AFTER_IDLE_MS, DEAD_UNANSWERED_MS = 10_000, 5000
"""The idle time after which a client is pinged, and the time within which it must respond to stay connected."""


def new_server(
    limits: Limits,
    add: Callable[[Server], object],
    stats: RpcStats | None = None,
    load: Load | None = None,
    guard: Guard | None = None,
    *,
    conventions: Conventions = NATIVE,
    options: Mapping[str, int] | None = None,
    certificates: Certificates | None = None,
) -> Server:
    """Return a server, without ports, for the services that `add` registers.

    Its RPCs are counted in `stats`, and reports from `load` go into the trailers of unary RPCs. Without a
    `guard`, every RPC is allowed. `options` replace the gRPC channel arguments that suit `ostraka.v1`.
    `certificates` must be those that are passed to `listen`.
    """
    defaults = [
        ("grpc.so_reuseport", 0),  # Otherwise a second node on the same port would silently get half of the RPCs.
        ("grpc.max_receive_message_length", limits.request_bytes_max),
        ("grpc.max_send_message_length", -1),  # The services limit the size of their responses.
        ("grpc.max_concurrent_streams", limits.streams_per_connection_max),
        # Admission control cannot see data in the flow-control window, so it holds only milliseconds of work.
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", AHEAD_BYTES_MAX),
        ("grpc.max_metadata_size", METADATA_BYTES_MAX),
        ("grpc.absolute_max_metadata_size", METADATA_BYTES_MAX),  # Otherwise larger metadata fails at random.
        ("grpc.max_allowed_incoming_connections", limits.connections_max),
        ("grpc.max_connection_idle_ms", limits.connection_idle_ms),
        # At this age, with 10 % jitter, a connection stops accepting new RPCs. The Exchange service asks its
        # clients to end their streams before the grace period is over.
        ("grpc.max_connection_age_ms", limits.connection_age_ms),
        ("grpc.max_connection_age_grace_ms", 2 * limits.connection_age_ms + limits.connection_age_grace_ms),
        ("grpc.server_handshake_timeout_ms", HANDSHAKE_TIMEOUT_MS),
        ("grpc.keepalive_time_ms", DEAD_AFTER_IDLE_MS),
        # gRPC 1.76 applies only ping_timeout_ms, which defaults to a minute. The documented option is set to match.
        ("grpc.http2.ping_timeout_ms", DEAD_UNANSWERED_MS),
        ("grpc.keepalive_timeout_ms", DEAD_UNANSWERED_MS),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.min_ping_interval_without_data_ms", PING_INTERVAL_MIN_MS),
        ("grpc.http2.max_ping_strikes", PING_STRIKES_MAX),
    ]
    server = grpc.aio.server(options=list({**dict(defaults), **(options or {})}.items()))
    stats = RpcStats() if stats is None else stats
    check_client = None if certificates is None else certificates.check_client
    Interceptor(limits.rpcs_max, BootClock(), stats, load, guard, conventions, check_client).install(server, add)
    return server


def _credentials(certificates: Certificates) -> grpc.ServerCredentials:
    """Return the TLS credentials for a gRPC port. Changed certificate files are reloaded for later connections."""
    own, authorities = certificates.as_client, certificates.client_authorities

    def read() -> Pem:
        return own.read()._replace(ca=b"\n".join(Tls(authority).read().ca for authority in authorities))

    def make(pem: Pem) -> grpc.ServerCertificateConfiguration:
        return grpc.ssl_server_certificate_configuration([(pem.key, pem.cert)], pem.ca or None)

    current = GrpcCredentials(MadeOfFiles([*own.files, *authorities], read), make, SystemWallClock())
    used = current.get()

    def changed() -> grpc.ServerCertificateConfiguration | None:
        """Return the new TLS configuration, or None if it is unchanged. gRPC calls this for each connection."""
        nonlocal used
        before, used = used, current.get()
        return None if used is before else used

    return grpc.dynamic_ssl_server_credentials(
        used,
        changed,  # type: ignore[arg-type]  # The type stubs omit None.
        require_client_authentication=bool(authorities),
    )


def listen(
    server: Server,
    address: Address,
    setting: str = "listen_client",
    certificates: Certificates | None = None,
) -> Address:
    """Listen on all local addresses that `address` resolves to, and return it with the port that was bound.

    The port uses TLS if `certificates` is given. Raises PortTaken, whose message names `setting`.
    """
    port = address.port
    try:
        # gRPC would succeed if it can bind any address of a name, and another server could receive the other clients.
        for host in _own_addresses(address):
            own = str(Address(host, port))
            if certificates is None:
                port = server.add_insecure_port(own)
            else:
                port = server.add_secure_port(own, _credentials(certificates))
    except (RuntimeError, OSError) as error:
        raise PortTaken(
            f"cannot listen on {address}: the port is in use or the address is not this machine's. Stop what uses it, "
            f"or set {setting}"
        ) from error
    return Address(address.host, port)


def _own_addresses(address: Address) -> list[str]:
    """Resolve the host, omitting IP addresses that this machine does not have, such as `::1` without IPv6.

    Raises OSError if no address remains.
    """
    own: list[str] = []
    unavailable: OSError | None = None
    for family, _, _, _, found in socket.getaddrinfo(address.host, None, type=socket.SOCK_STREAM):
        host = str(found[0])
        try:
            with socket.socket(family, socket.SOCK_STREAM) as probe:
                probe.bind((host, 0, *found[2:]))
        except OSError as error:
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                raise
            unavailable = error
        else:
            own.append(host)
    if unavailable is not None and not own:
        raise unavailable
    return list(dict.fromkeys(own))
