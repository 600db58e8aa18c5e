"""The TLS contexts of test clients."""

import ssl
from collections.abc import Sequence

from tests.server.base.tls.organization import Organization

VERSIONS = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3


def context_of(
    organization: Organization,
    name: str | None = None,
    version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3,
    protocols: Sequence[str] = ("h2",),
) -> ssl.SSLContext:
    """Return the TLS context of a client that presents the certificate `name`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(organization.crt("root"))
    context.maximum_version = version
    context.set_alpn_protocols(protocols)
    if name is not None:
        context.load_cert_chain(organization.crt(name), organization.key(name))
    return context
