"""Reads a client's credentials from the context of its RPC."""

from collections.abc import Sequence
from functools import lru_cache
from ipaddress import IPv6Address, ip_address
from typing import cast
from urllib.parse import unquote

from ostraka_server.api.grpc.context import Context
from ostraka_server.services.access.credentials import Credentials

_NAME_PROPERTIES = ("peer_dns", "x509_common_name")
"""The properties of gRPC's authentication context that hold the DNS names and the common name of a certificate."""


def credentials_of(context: Context) -> Credentials:
    """Return the credentials of an RPC whose token is in the metadata `authorization`."""
    authorization = [value for key, value in context.invocation_metadata() or () if key == "authorization"]
    return credentials_with(context, cast("list[str]", authorization))  # Only keys that end in -bin have bytes.


def credentials_with(context: Context, authorization: Sequence[str]) -> Credentials:
    """Return the credentials of an RPC with these `authorization` values. TLS is examined only if it matters."""
    peer, is_loopback = _parse_peer(context.peer())
    if authorization and is_loopback:
        return Credentials(authorization, is_local=True, is_private=True, peer=peer)

    session = context.auth_context()
    has_tls = any(kind in (b"ssl", b"tls") for kind in session.get("transport_security_type", ()))
    names = [name.decode(errors="replace") for field in _NAME_PROPERTIES for name in session.get(field, ())]
    return Credentials(
        authorization,
        names,
        has_certificate=any(session.get("x509_pem_cert", ())),
        is_local=is_loopback,
        is_private=has_tls or is_loopback,
        peer=peer,
    )


def chain_of(context: Context) -> bytes:
    """Return the client's certificate in PEM, followed by the intermediate CAs that it has sent."""
    session = context.auth_context()
    return b"\n".join((*session.get("x509_pem_cert", ()), *session.get("x509_pem_cert_chain", ())))


@lru_cache(maxsize=1024)
def _parse_peer(uri: str) -> tuple[str, bool]:
    """Convert gRPC's name of a peer, such as `ipv6:%5B::1%5D:5000`, to `host:port`, and say whether it is loopback."""
    peer = unquote(uri.partition(":")[2])
    try:
        address = ip_address(peer.rpartition(":")[0].strip("[]"))
    except ValueError:
        return peer, False
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return peer, (mapped or address).is_loopback
