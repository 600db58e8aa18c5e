"""The gRPC server for clients: services, limits, reflection. What a client can do to it is bounded here."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable

import grpc

from ostraka.clock import SystemWallClock
from ostraka.tls import GrpcCredentials, MadeOfFiles, Pem, Tls
from ostraka_server.api.grpc.handlers import Wrapper, add_wrapped
from ostraka_server.api.grpc.rpc_limit import RpcLimit
from ostraka_server.config import Address, Limits
from ostraka_server.tls.certificates import Certificates

AHEAD_BYTES_MAX = 32 << 10
"""What a client may send on a stream before it is read, beside the message being read."""

METADATA_BYTES_MAX = 16 << 10

PING_INTERVAL_MIN_MS = 1000
"""Clients that ping more often without data are cut off, after PING_STRIKES_MAX warnings."""

PING_STRIKES_MAX = 2

HANDSHAKE_TIMEOUT_MS = 5000
"""A connection that has not become an HTTP/2 one by then is closed."""

DEAD_AFTER_IDLE_MS, DEAD_UNANSWERED_MS = 10_000, 5000
"""A client that is silent is asked for a sign of life this often, and given up when it gives none for so long."""


class PortTaken(Exception):
    """The address cannot be listened on: the message names it, the reason and the remedy."""


def new_server(limits: Limits, add: Callable[[grpc.aio.Server], object], *wrappers: Wrapper) -> grpc.aio.Server:
    """A server without ports. `add` adds its services; `wrappers` also see the calls that `rpcs_max` refuses."""
    server = grpc.aio.server(
        options=[
            ("grpc.so_reuseport", 0),  # else a second node on the same port would silently take half of the calls
            ("grpc.max_receive_message_length", limits.request_bytes_max),
            ("grpc.max_send_message_length", -1),  # responses are bounded by what makes them
            ("grpc.max_concurrent_streams", limits.streams_per_connection_max),
            # What a stream may send ahead waits unseen by admission: no more than is worked off in some milliseconds.
            ("grpc.http2.bdp_probe", 0),
            ("grpc.http2.lookahead_bytes", AHEAD_BYTES_MAX),
            ("grpc.max_metadata_size", METADATA_BYTES_MAX),
            ("grpc.absolute_max_metadata_size", METADATA_BYTES_MAX),  # else what is above is refused at random
            ("grpc.max_allowed_incoming_connections", limits.connections_max),
            ("grpc.max_connection_idle_ms", limits.connection_idle_ms),
            # From this age on, give or take a tenth, a connection takes no more RPCs. Those it has may go on; Exchanges
            # are asked by their service to end, and are gone before gRPC would cut them.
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
        ],
    )
    add_wrapped(server, add, (RpcLimit(limits.rpcs_max).wrap, *wrappers))
    return server


def _credentials(certificates: Certificates) -> grpc.ServerCredentials:
    """Return the credentials for one client port. Changed files apply to all later connections."""
    shown, authorities = certificates.as_client, certificates.client_authorities

    def read() -> Pem:
        return shown.read()._replace(ca=b"\n".join(Tls(authority).read().ca for authority in authorities))

    def make(pem: Pem) -> grpc.ServerCertificateConfiguration:
        return grpc.ssl_server_certificate_configuration([(pem.key, pem.cert)], pem.ca or None)

    present = GrpcCredentials(MadeOfFiles([*shown.files, *authorities], read), make, SystemWallClock())
    used = present.get()

    def changed() -> grpc.ServerCertificateConfiguration | None:
        """gRPC calls this for each connection. None keeps the current configuration, which is much cheaper."""
        nonlocal used
        before, used = used, present.get()
        return None if used is before else used

    return grpc.dynamic_ssl_server_credentials(
        used,
        changed,  # type: ignore[arg-type]  # the stubs leave out None
        require_client_authentication=bool(authorities),
    )


def listen(
    server: grpc.aio.Server,
    address: Address,
    setting: str = "listen_client",
    certificates: Certificates | None = None,
) -> Address:
    """Listen on what `setting` says: on every address of this machine that the name stands for, or on none; with TLS
    where there are certificates. The address with the port that was taken. Raises PortTaken."""
    port = address.port
    try:
        # gRPC itself takes a name for served once one of its addresses is: another server would get the other callers.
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
    """What the host stands for, as numbers, without addresses that this machine does not have (`::1` without IPv6).
    Raises OSError where none is left."""
    own: list[str] = []
    lacking: OSError | None = None
    for family, _, _, _, found in socket.getaddrinfo(address.host, None, type=socket.SOCK_STREAM):
        host = str(found[0])
        try:
            with socket.socket(family, socket.SOCK_STREAM) as probe:
                probe.bind((host, 0, *found[2:]))
        except OSError as error:
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                raise
            lacking = error
        else:
            own.append(host)
    if lacking is not None and not own:
        raise lacking
    return list(dict.fromkeys(own))
