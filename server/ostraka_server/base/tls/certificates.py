"""The certificate that a node presents on its ports, and the CAs that each port trusts. See DESIGN.md."""

import ssl
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm

from ostraka._transport.tls import CertificateError, MadeOfFiles
from ostraka._util.clock import SystemWallClock
from ostraka_server.base.config import Tls as Settings
from ostraka_server.base.tls.expiry import ClientCertificates, path_to, validity
from ostraka_server.base.tls.faults import Expected
from ostraka_server.base.tls.files import InUse, NodeAsClient, NodeFiles
from ostraka_server.base.tls.identities import Check, chain_in
from ostraka_server.base.tls.node_names import NameCheck, descends, enforce, forbid_resumption, has_signed
from ostraka_server.base.tls.pem import cas_in, parse
from ostraka_server.base.tls.periods import CA_WARNING_S, Validity

ANY_NAMES = Expected()


class Certificates:
    """The TLS contexts and settings of one node. Only the constructor and `reload` touch its files."""

    def __init__(self, settings: Settings, expected: Expected = ANY_NAMES) -> None:
        """Load the certificate and key files. Raises CertificateError if one of them cannot be used.

        A renewed certificate must not lose the `expected` names.
        """
        cert = settings.cert
        key = settings.key
        ca = settings.ca
        assert cert is not None and key is not None and ca is not None, (
            "a validated TLS configuration has a certificate, a key and a CA"
        )

        self.client_ca_files = (settings.client_ca, ca) if settings.client_ca is not None else ()
        """The CAs of the certificates that the client port accepts. If empty, clients need no certificate."""

        names = settings.node_names
        check_node = NameCheck(names) if names else None

        wall = SystemWallClock()
        client_cas_by_setting = _client_cas_by_setting(settings)
        self._files = NodeFiles(cert, key, [ca, *client_cas_by_setting.values()], expected, check_node, wall)
        self.as_client = NodeAsClient(ca, cert, key, held=self._files)
        """The CA, certificate and key with which this node makes gRPC calls to other nodes."""

        self.check_client = self._name_check(names, settings.client_ca)
        """The check of a client's certificate in addition to `client_ca_files`, if there is one."""

        # If one CA signs both, only `tls.node_names` distinguishes a node's certificate from a client's.
        is_ca_shared = bool(names) and _ca_separation_problem(settings) != ""
        client_cas = self._follow(lambda files: _cas_of(files, *client_cas_by_setting.values()))
        self.clients = ClientCertificates(client_cas.get, wall, check_node if is_ca_shared else None)
        """The clients whose certificates are near their expiry."""

        self.replicas = self._contexts(ssl.PROTOCOL_TLS_SERVER, (ca,), check_node)
        self.to_replicas = self._contexts(ssl.PROTOCOL_TLS_CLIENT, (ca,), check_node)
        if settings.http_ca is None:
            self.http = self._follow(self._open_http_context)
        else:
            check_http = self._name_check(names, settings.http_ca)
            self.http = self._contexts(ssl.PROTOCOL_TLS_SERVER, (settings.http_ca, ca), check_http, self.clients)
        self._period = self._follow(partial(_load_period, ca))
        self._ca_validities = self._follow(partial(_load_ca_validities, ca, client_cas_by_setting))

        problem = "" if check_node is None else check_node(self._files.get().cert.pem)
        if problem:
            raise CertificateError(
                f"the other nodes would reject {cert}, because {problem}: add one of its names to that setting on all "
                "nodes, or issue a certificate with an allowed name"
            )

    def reload(self) -> None:
        """Let new connections use the files that have changed. This blocks the calling thread."""
        self._files.reload()

    def _name_check(self, names: Sequence[str], client_ca: Path | None) -> Check | None:
        """Return the check of a port that accepts nodes and the clients of a CA file, if that port needs one."""
        if not names or client_ca is None:
            return None
        current = self._follow(lambda files: NameCheck(names, _cas_of(files, client_ca)))
        return lambda chain: current.get()(chain)

    def _follow[Made](self, make: Callable[[InUse], Made]) -> MadeOfFiles[Made]:
        """Cache an object that is built from the contents in use."""
        return MadeOfFiles((), lambda: make(self._files.get()), self._files.get)

    def _contexts(
        self, side: int, ca_files: Sequence[Path], check: Check | None, clients: ClientCertificates | None = None
    ) -> MadeOfFiles[ssl.SSLContext]:
        return self._follow(partial(_context, side, ca_files, check, clients))

    def _open_http_context(self, files: InUse) -> ssl.SSLContext:
        """Return a context that verifies the certificates of clients, but also lets probes connect without one."""
        context = _context(ssl.PROTOCOL_TLS_SERVER, self.client_ca_files, self.check_client, self.clients, files)
        if self.client_ca_files:
            context.verify_mode = ssl.CERT_OPTIONAL
        return context

    def for_clients(self) -> MadeOfFiles[ssl.SSLContext]:
        """Return the contexts for a port that is not served by gRPC and accepts the same clients as the client port."""
        return self._contexts(ssl.PROTOCOL_TLS_SERVER, self.client_ca_files, self.check_client, self.clients)

    def for_grpc(self, *, http1: bool = False) -> MadeOfFiles[ssl.SSLContext]:
        """Return the contexts for a gRPC port. It applies `check_client` to each request, to report the reason.

        With `http1`, the port also offers HTTP/1.1. It prefers HTTP/2, because some gRPC clients offer both.
        """

        def make(files: InUse) -> ssl.SSLContext:
            context = _context(
                ssl.PROTOCOL_TLS_SERVER, self.client_ca_files, check=None, clients=self.clients, files=files
            )
            context.set_alpn_protocols(["h2", "http/1.1"] if http1 else ["h2"])
            context.options |= ssl.OP_NO_RENEGOTIATION
            forbid_resumption(context)
            return context

        return self._follow(make)

    def expiry(self) -> float:
        """Return the earliest expiry of the node's certificate and its intermediate CAs, in seconds since 1970."""
        return self._period.get().end

    def start(self) -> float:
        """Return when the first-expiring certificate in the node's chain became valid, in seconds since 1970."""
        return self._period.get().start

    def authorities(self) -> Mapping[str, Validity]:
        """Return, by the setting that names its file, each CA whose expiry would end all connections of one kind."""
        return self._ca_validities.get()


def shared_ca_problem(settings: Settings) -> str:
    """Return the problem if the replica port would accept the certificates of clients, or else ""."""
    if settings.node_names:
        return ""
    return _ca_separation_problem(settings)


def _client_cas_by_setting(settings: Settings) -> dict[str, Path]:
    """Return each configured file with CAs for clients, by the name of its setting."""
    files = {"tls.client_ca": settings.client_ca, "tls.http_ca": settings.http_ca}
    return {name: file for name, file in files.items() if file is not None}


def _ca_separation_problem(settings: Settings) -> str:
    """Return the problem unless the CAs for clients are certainly separate from those for nodes, or else ""."""
    if settings.ca is None:
        return ""
    for name, path in _client_cas_by_setting(settings).items():
        try:
            node_cas = x509.load_pem_x509_certificates(settings.ca.read_bytes())
            client_cas = x509.load_pem_x509_certificates(path.read_bytes())
            chain = x509.load_pem_x509_certificates(settings.cert.read_bytes()) if settings.cert else []
            intermediates = chain[1:]
            keys = [ca.public_key() for ca in node_cas]
            is_shared = any(ca.public_key() in keys or descends(ca, node_cas, intermediates) for ca in client_cas)
        except (OSError, ValueError, UnsupportedAlgorithm) as error:
            return f"cannot check that {name} and tls.ca are different CAs ({error}): correct these files"
        if is_shared:
            return (
                f"a CA in {name} is also in tls.ca or was signed by it, so a client certificate can act as a node: "
                "set tls.node_names, or sign client certificates with a separate CA, as `ostraka certs` does"
            )
    return ""


def _context(
    side: int, ca_files: Sequence[Path], check: Check | None, clients: ClientCertificates | None, files: InUse
) -> ssl.SSLContext:
    context = ssl.SSLContext(side)
    context.check_hostname = False  # Peers are verified by node name instead; see `names_in`.
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    files.load_into(context, ca_files)
    if ca_files:
        context.verify_mode = ssl.CERT_REQUIRED
    if check is not None:
        enforce(context, check)
    if clients is not None and ca_files:
        _observe(context, clients)
    return context


def _observe(context: ssl.SSLContext, clients: ClientCertificates) -> None:
    """Pass the peer's certificate to `clients` after each successful handshake of `context`."""

    class Observed(context.sslobject_class):  # type: ignore[name-defined, misc]
        def do_handshake(self) -> None:
            super().do_handshake()
            clients.observe(chain_in(self))

    context.sslobject_class = Observed


def _load_ca_validities(ca_file: Path, client_cas_by_setting: Mapping[str, Path], files: InUse) -> dict[str, Validity]:
    """Return the root CA of the node's certificate, and the CA that lasts longest in each file for clients.

    The other CAs in these files may be retired. `ClientCertificates` finds those that a client still depends on.
    """
    chain = parse(files.cert.pem, files.cert.path)
    trusted = _cas_of(files, ca_file)
    roots = [ca for ca in trusted if ca.issuer == ca.subject]
    path = path_to(roots, [*chain, *trusted])
    candidates = {"tls.ca": path[-1:]}  # The path ends with the root, and is empty if no root is trusted.
    candidates |= {name: _cas_of(files, file) for name, file in client_cas_by_setting.items()}
    return {name: validity(max(cas, key=_end_of), CA_WARNING_S) for name, cas in candidates.items() if cas}


class _Period(NamedTuple):
    """A validity period, in seconds since 1970."""

    start: float
    end: float


def _load_period(ca_file: Path, files: InUse) -> _Period:
    """Return the validity period of the certificate that expires first in the node's chain, without its root CA.

    An intermediate CA counts even if it is only in `ca_file`. Of several copies there, the longest-lasting one counts.
    """
    chain = parse(files.cert.pem, files.cert.path)
    unused = [ca for ca in _cas_of(files, ca_file) if ca.issuer != ca.subject]

    # Extend the chain with the intermediate CAs that are only in the CA file.
    while issuers := [ca for ca in unused if has_signed(ca, chain[-1])]:
        chain.append(max(issuers, key=_end_of))
        unused = [ca for ca in unused if ca not in issuers]

    first = min(chain, key=_end_of)
    return _Period(first.not_valid_before_utc.timestamp(), first.not_valid_after_utc.timestamp())


def _cas_of(files: InUse, *ca_files: Path) -> list[x509.Certificate]:
    return [ca for file in ca_files for ca in cas_in(files.cas[file].pem)]


def _end_of(certificate: x509.Certificate) -> datetime:
    return certificate.not_valid_after_utc
