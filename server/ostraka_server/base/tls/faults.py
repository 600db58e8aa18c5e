"""Finds the reasons why peers would reject a node's certificate, by handshakes in memory."""

import ssl
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509

from ostraka._transport.tls import read_pem, show, trust
from ostraka_server.base.tls.handshakes import why_rejected
from ostraka_server.base.tls.identities import Check
from ostraka_server.base.tls.node_names import names_of
from ostraka_server.base.tls.pem import parse

_IGNORE_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which the module `ssl` has no name."""


class Expected(NamedTuple):
    """The names that a node's certificate must have. An empty one is not checked."""

    node: str = ""
    host: str = ""
    """The host at which clients reach the node."""


def faults_of(cert: Path, key: Path, ca: Path, expected: Expected, check_node: Check | None) -> dict[str, str]:
    """Return a description of each fault of a certificate, by a name that is equal for the same fault of another one.

    The checks are independent, so that one fault hides no other. Raises CertificateError if a file cannot be loaded.
    """
    pem = read_pem(cert)
    faults = {}
    server = _context(ssl.PROTOCOL_TLS_SERVER, cert, key, ca)
    if why := why_rejected(_context(ssl.PROTOCOL_TLS_CLIENT, cert, key, ca), server):
        faults[why] = f"the other nodes would reject it ({why})"
    if check_node is not None and (why := check_node(pem)):
        faults["node_names"] = why
    if expected.node and not _has_name(parse(pem, cert)[0], expected.node):
        faults["node"] = f"it lacks the name {expected.node}"
    if expected.host and not _covers(cert, key, expected.host):
        faults["host"] = f"it is not valid for {expected.host}"
    return faults


def _has_name(certificate: x509.Certificate, name: str) -> bool:
    try:
        return name in names_of(certificate)
    except ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType:
        return True  # OpenSSL accepts some extensions that `cryptography` rejects, so no fault is known.


def _covers(cert: Path, key: Path, host: str) -> bool:
    """Return whether a client that trusts the certificate itself, and ignores its dates, accepts it for a host."""
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    show(server, cert, key)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trust(client, cert)
    client.verify_flags |= _IGNORE_TIME
    return not why_rejected(client, server, host)


def _context(side: int, cert: Path, key: Path, ca: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(side)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    show(context, cert, key)
    trust(context, ca)
    return context
