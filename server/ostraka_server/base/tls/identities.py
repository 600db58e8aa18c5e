"""Reads the certificate and the names of a connection's peer, with the standard library alone."""

import re
import ssl
from collections.abc import Callable, Iterable
from typing import Any

type Check = Callable[[bytes], str]
"""Returns why a peer is rejected, or "". It takes the peer's certificate in PEM, followed by its intermediate CAs."""


def chain_in(session: ssl.SSLObject) -> bytes:
    """Return the peer's certificate in PEM, followed by the intermediate CAs that it has sent."""
    # The public method get_unverified_chain raises an error if the client has sent no certificate.
    connection: Any = vars(session)["_sslobj"]
    chain = connection.get_unverified_chain() or ()
    # Python puts None in place of the certificate of a client that has sent none.
    return "".join(certificate.public_bytes() for certificate in filter(None, chain)).encode()


def names_in(certificate: dict[str, Any]) -> frozenset[str]:
    """Return the DNS names and common names of a certificate in the format of `SSLSocket.getpeercert`."""
    common = {value for part in certificate.get("subject", ()) for kind, value in part if kind == "commonName"}
    dns = {value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS"}
    return frozenset(common | dns)


def compiled(patterns: Iterable[str]) -> re.Pattern[str]:
    """Return the expression that fully matches the names of nodes. A "*" matches within one label of a name."""
    alternatives = [re.escape(pattern).replace(r"\*", "[^.]*") for pattern in patterns]
    return re.compile("|".join(alternatives), re.IGNORECASE | re.ASCII)
