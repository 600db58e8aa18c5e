"""Enforces `tls.node_names`: a certificate that is trusted only because of `tls.ca` needs one of these names.

The check is part of the TLS context, so no caller can omit it, and no Hello is sent to a rejected peer. The gRPC ports
check each RPC instead, so that they can report the reason. OpenSSL does not report which CA it has used, so a port that
also accepts clients follows the signatures of the verified chain to a CA for clients.
"""

import ssl
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.x509.oid import NameOID

from ostraka_server.base.tls.identities import Check, chain_in, compiled

VERDICTS_MAX: Final = 1024
"""The number of chains whose result is cached, because a gRPC port checks the chain for each RPC."""


class NameCheck:
    """Checks the peers of one port, after TLS has verified their certificates."""

    def __init__(self, patterns: Sequence[str], client_cas: Iterable[x509.Certificate] = ()) -> None:
        """Create the check. A certificate from one of `client_cas` may have any name."""
        self._patterns = patterns
        self._pattern = compiled(patterns)
        self._client_cas = list(client_cas)
        self._check = lru_cache(VERDICTS_MAX)(self._problem)

    def __call__(self, chain: bytes) -> str:
        """Return why the peer with this chain is rejected, or an empty string. See `Check`."""
        return self._check(chain)

    def _problem(self, chain: bytes) -> str:
        try:
            certificate, *intermediates = x509.load_pem_x509_certificates(chain)
            names = names_of(certificate)
            if any(map(self._pattern.fullmatch, names)) or descends(certificate, self._client_cas, intermediates):
                return ""
        except (ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
            return f"it cannot be parsed ({error})"
        ca_remark = ", and it is not from a CA for clients" if self._client_cas else ""
        return f"none of its names {names} is in tls.node_names {list(self._patterns)}{ca_remark}"


def enforce(context: ssl.SSLContext, check: Check) -> None:
    """Make every handshake of `context` fail unless `check` accepts the peer. No data is exchanged before that."""

    class Checked(ssl.SSLObject):
        def do_handshake(self) -> None:
            super().do_handshake()
            chain = chain_in(self)
            if not chain and self.context.verify_mode is ssl.CERT_OPTIONAL:
                return
            problem = check(chain)
            if problem:
                error = ssl.SSLCertVerificationError(problem)
                error.verify_message = problem
                raise error

    context.sslobject_class = Checked
    if context.protocol == ssl.PROTOCOL_TLS_SERVER:
        forbid_resumption(context)


def forbid_resumption(context: ssl.SSLContext) -> None:
    """Make a server issue no session tickets, because they do not preserve a client's intermediate CAs."""
    context.num_tickets = 0
    context.options |= ssl.OP_NO_TICKET


def descends(
    certificate: x509.Certificate, cas: Sequence[x509.Certificate], intermediates: Sequence[x509.Certificate]
) -> bool:
    """Return whether `certificate` is one of `cas` or was signed by one, directly or through `intermediates`."""
    unused = [issuer for issuer in intermediates if _is_ca(issuer)]
    reached = [certificate]
    while reached:
        current = reached.pop()
        if any(current == ca or has_signed(ca, current) for ca in cas):
            return True
        reached += [issuer for issuer in unused if has_signed(issuer, current)]
        unused = [issuer for issuer in unused if issuer not in reached]
    return False


def has_signed(ca: x509.Certificate, certificate: x509.Certificate) -> bool:
    """Return whether `certificate` was signed with the key of `ca`."""
    try:
        certificate.verify_directly_issued_by(ca)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def _is_ca(certificate: x509.Certificate) -> bool:
    values = (extension.value for extension in certificate.extensions)
    return any(isinstance(value, x509.BasicConstraints) and value.ca for value in values)


def names_of(certificate: x509.Certificate) -> list[str]:
    """Return the common names and the DNS names of a certificate."""
    names = {str(attribute.value) for attribute in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)}
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            names.update(extension.value.get_values_for_type(x509.DNSName))
    return sorted(names)
