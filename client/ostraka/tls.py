"""TLS certificates for clients and nodes, loaded from PEM files that can be replaced while the process runs.

1. An object built from files is rebuilt when one of the files changes. The new object applies to new connections.
2. If the files are unreadable or do not match, the previous object stays in use. This is necessary because a
   certificate and its key are two files, which cannot be replaced atomically.
3. Clients use OpenSSL. A node's client port may use grpcio's TLS library, which accepts less and does not say why a
   handshake failed. Key types that it cannot use are therefore rejected when the files are read, and it is never given
   an expired CA next to a valid one of that name.
"""

from __future__ import annotations

import codecs
import importlib.util
import logging
import math
import os
import re
import ssl
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final, Generic, NamedTuple, TypeVar

from ostraka.parsing.x509 import Certificate, certificates

if TYPE_CHECKING:
    from ostraka.clock import WallClock

KEY_TYPES: Final = ("ECDSA P-256", "ECDSA P-384", "RSA")
"""The key types with which gRPC can complete a handshake."""
CA_KEY_TYPES: Final = (*KEY_TYPES, "ECDSA P-224", "ECDSA P-521", "Ed25519")
"""The key types whose signatures on certificates gRPC can verify."""

NODE_NAME: Final = "node.ostraka.internal"
"""The name that `ostraka certs` puts into every node's certificate, for the setting `tls.node_names`."""

_IP_ADDRESS_REMEDY: Final = (
    "it does not list this address as a subject alternative name of type IP, and an address that is listed as a DNS "
    "name or as the common name does not count; reissue the certificate, or connect by a host name that it lists"
)

_logger: Final = logging.getLogger("ostraka")

Made = TypeVar("Made")


class FileState(NamedTuple):
    """The attributes by which a modified or replaced file is recognized."""

    changed_at_ns: int
    size_bytes: int
    inode: int


class CertificateError(ValueError):
    """A certificate, key or CA file is unreadable or invalid. The message names the file and the reason."""


class MadeOfFiles(Generic[Made]):
    """Caches the object that `make` builds from `files`, and rebuilds it when one of the files changes."""

    def __init__(
        self, files: Sequence[Path], make: Callable[[], Made], source: Callable[[], object] = lambda: None
    ) -> None:
        """Build the cached object from `files` by calling `make`. A CertificateError raised by `make` is propagated.

        `source` returns anything else that `make` reads. A change of its result counts like a change of a file.
        """
        self._files = files
        self._source = source
        self._make = make
        self._state = self._current_state()
        self._made = make()

    def get(self) -> Made:
        """Return the cached object, after rebuilding it if a file has changed and the new files are valid."""
        state = self._current_state()
        if state == self._state:
            return self._made

        try:
            made = self._make()
        except CertificateError as error:
            log_kept(error)
        else:
            if self._current_state() != state:
                return self._made  # The files are still being replaced. The next call checks again.
            self._made = made

        self._state = state  # Invalid files are reported once, and are not tried again until they change.
        return self._made

    def _current_state(self) -> tuple[object, ...]:
        return self._source(), *map(state_of, self._files)


class Pem(NamedTuple):
    """The contents of a client's CA, certificate and private key files.

    A field is empty if its file is not configured.
    """

    ca: bytes
    cert: bytes
    key: bytes


class GrpcCredentials(Generic[Made]):
    """Caches the gRPC credentials that `make` builds from PEM files, and keeps them current.

    If several CAs have the same name, gRPC tries only one of them, even if that one has expired. Such a CA is therefore
    left out while another one of its name is valid, and the credentials are rebuilt whenever that selection can change.
    """

    def __init__(self, pem: MadeOfFiles[Pem], make: Callable[[Pem], Made], wall: WallClock) -> None:
        self._pem = pem
        self._make = make
        self._wall = wall
        self._build(pem.get())

    def get(self) -> Made:
        """Return the gRPC credentials for a new connection.

        The same object is returned until the certificates change.
        """
        pem = self._pem.get()
        if pem is not self._source or not self._is_selection_current():
            self._build(pem)
        return self._made

    def _is_selection_current(self) -> bool:
        now = self._wall.unix_ms() / 1000
        return self._valid_from <= now < self._rebuild_at

    def _build(self, pem: Pem) -> None:
        """Build the credentials without the invalid CAs that have a valid *namesake*, a CA with the same subject."""
        now = self._wall.unix_ms() / 1000
        cas = certificates(pem.ca)
        count_by_name = Counter(ca.subject for ca in cas)
        namesakes = [ca for ca in cas if count_by_name[ca.subject] > 1]

        valid = [ca for ca in namesakes if ca.not_before <= now < ca.not_after]
        selected = pem.ca
        for ca in namesakes:
            if ca not in valid and any(other.subject == ca.subject for other in valid):
                selected = selected.replace(ca.pem, b"")
        self._made = self._make(pem._replace(ca=selected))
        self._source: Pem = pem

        # The selection holds between two changes of validity. The lower bound matters if the clock is set back.
        changes = [time for ca in namesakes for time in (ca.not_before, ca.not_after)]
        self._valid_from: float = max((time for time in changes if time <= now), default=-math.inf)
        self._rebuild_at: float = min((time for time in changes if time > now), default=math.inf)


@dataclass(frozen=True, slots=True)
class Tls:
    """The TLS settings of a client: the CAs that it trusts and, optionally, its own certificate and private key.

    Raises ValueError if only one of `cert` and `key` is given.
    """

    ca: Path | None = None
    """The CA certificates used to verify nodes. By default, the system's CAs and those bundled with gRPC."""
    cert: Path | None = None
    """The client certificate, for nodes that require one."""
    key: Path | None = None

    def __post_init__(self) -> None:
        if (self.cert is None) != (self.key is None):
            raise ValueError("cert and key must be used together: specify both or neither")

    @property
    def files(self) -> list[Path]:
        """The paths of the CA, certificate and private key files that are configured."""
        return [file for file in (self.ca, self.cert, self.key) if file is not None]

    def read(self) -> Pem:
        """Validate the TLS files and return their contents.

        Raises CertificateError if a file is unreadable or invalid.
        """
        self.load_into(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        return Pem(ca=_read_optional(self.ca), cert=_read_optional(self.cert), key=_read_optional(self.key))

    def load_into(self, context: ssl.SSLContext) -> None:
        """Validate the TLS files, and make `context` use them. Raises CertificateError."""
        if self.ca is not None:
            trust(context, self.ca)
            _check_ca_key_types(self.ca)
        if self.cert is not None and self.key is not None:
            show(context, self.cert, self.key)

    def _source(self) -> object:
        """Return anything other than the files that `load_into` reads. A node's settings override both methods."""
        return None


def client_contexts(tls: Tls) -> MadeOfFiles[ssl.SSLContext]:
    """Return the TLS settings of a gRPC client, which follow the files of `tls`. Raises CertificateError."""
    defaults = default_ca_paths(bundled_cas()) if tls.ca is None else []

    def make() -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.set_alpn_protocols(["h2"])
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # The default CAs need not be roots either.
        tls.load_into(context)
        if defaults:
            for ca in certificates(default_cas(defaults)):
                with suppress(ssl.SSLError):  # One malformed CA of the system must not disable the others.
                    context.load_verify_locations(cadata=ca.pem.decode("ascii", "ignore"))
        return context

    return MadeOfFiles([*tls.files, *defaults], make, tls._source)


def bundled_cas() -> Path:
    """Return the path of the CA file that grpcio bundles, without importing grpcio. The file need not exist."""
    package = importlib.util.find_spec("grpc")
    origin = None if package is None else package.origin
    return Path(origin or "").parent / "_cython" / "_credentials" / "roots.pem"


def default_ca_paths(bundled: Path) -> list[Path]:
    """Return the files and directories whose CAs a client trusts if it has no `ca`. They need not exist.

    These are gRPC's `bundled` file and OpenSSL's default file and directory, which SSL_CERT_FILE and SSL_CERT_DIR
    override. A program may set GRPC_DEFAULT_SSL_ROOTS_FILE_PATH in order to trust fewer CAs, so that file replaces all
    defaults, and only locations that are named by a variable are added to it.
    """
    openssl = ssl.get_default_verify_paths()
    grpc_file = _grpc_roots_file()
    file = os.environ.get(openssl.openssl_cafile_env, "" if grpc_file else openssl.openssl_cafile)
    directories = os.environ.get(openssl.openssl_capath_env, "" if grpc_file else openssl.openssl_capath)
    locations = [file, *directories.split(os.pathsep)]
    return [grpc_file or bundled, *(Path(location) for location in locations if location)]


def default_cas(paths: Sequence[Path]) -> bytes:
    """Return the CAs in `default_ca_paths` and in the Windows certificate store as PEM, without duplicates."""
    found: list[Certificate] = []
    for path in paths:
        for file in _ca_files(path):
            with suppress(OSError):
                found += certificates(file.read_bytes())
    if sys.platform == "win32" and _grpc_roots_file() is None:
        for der in ssl.create_default_context().get_ca_certs(binary_form=True):
            found += certificates(ssl.DER_cert_to_PEM_cert(der).encode())

    # Two copies of a CA can differ in their whitespace.
    distinct = {b"".join(ca.pem.split()): ca.pem for ca in found}
    return b"\n".join(distinct.values())


def _grpc_roots_file() -> Path | None:
    """Return the CA file that GRPC_DEFAULT_SSL_ROOTS_FILE_PATH names.

    Like gRPC, ignore it if it is unreadable or empty.
    """
    file = Path(os.environ.get("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", ""))
    with suppress(OSError):
        if file.read_bytes():
            return file
    return None


def _ca_files(path: Path) -> list[Path]:
    """Return the CA files at `path`: the file itself, or a directory's files that `openssl rehash` named."""
    try:
        return sorted(file for file in path.iterdir() if re.fullmatch(r"[0-9a-f]{8}\.\d+", file.name))
    except OSError:
        return [path]


def _check_ca_key_types(file: Path) -> None:
    """Raise CertificateError if gRPC can use none of the CAs in `file`. A bundle may contain some that it cannot."""
    cas = certificates(_read(file))
    if cas and not any(ca.key_type in CA_KEY_TYPES for ca in cas):
        raise _unsupported(f"the CA in {file}", cas[0])


def _check_key_types(file: Path) -> None:
    """Raise CertificateError if gRPC cannot use the certificate in `file`, or an intermediate CA that follows it."""
    chain = certificates(_read(file))
    if chain and chain[0].key_type not in KEY_TYPES:
        raise _unsupported(f"the certificate in {file}", chain[0])
    for ca in chain[1:]:
        if ca.key_type not in CA_KEY_TYPES:
            raise _unsupported(f"an intermediate CA in {file}", ca)


def _unsupported(what: str, certificate: Certificate) -> CertificateError:
    return CertificateError(
        f"{what} has a key type that gRPC does not support ({certificate.key_type}); "
        "replace it with one that has an ECDSA P-256, ECDSA P-384 or RSA key"
    )


def _read(file: Path) -> bytes:
    """Read a file and strip any byte-order mark, which gRPC does not accept."""
    try:
        return file.read_bytes().removeprefix(codecs.BOM_UTF8)
    except OSError as error:
        raise CertificateError(f"cannot read {file}: {error.strerror}") from error


def _read_optional(file: Path | None) -> bytes:
    return b"" if file is None else _read(file)


def trust(context: ssl.SSLContext, ca: Path) -> None:
    """Make `context` trust the CAs in the file `ca`. As in gRPC, they need not be root CAs.

    Raises CertificateError if the file is unreadable or invalid.
    """
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        context.load_verify_locations(ca)
    except ssl.SSLError as error:
        raise CertificateError(f"{ca} contains no PEM certificate, or a truncated one") from error
    except OSError as error:
        raise CertificateError(f"cannot read {ca}: {error.strerror}") from error


def show(context: ssl.SSLContext, cert: Path, key: Path) -> None:
    """Make `context` present this certificate to peers. Raises CertificateError if the files cannot be used."""
    # Check each file first, because OpenSSL does not report which one it could not use.
    if b"BEGIN CERTIFICATE" not in _read(cert):
        raise CertificateError(f"{cert} contains no PEM certificate")
    key_pem = _read(key)
    if b"PRIVATE KEY" not in key_pem:
        raise CertificateError(f"{key} contains no PEM private key")
    if b"ENCRYPTED" in key_pem:
        raise CertificateError(
            f"{key} is protected by a password, which is not supported: decrypt it with `openssl pkey`"
        )
    _check_key_types(cert)

    try:
        context.load_cert_chain(cert, key, password=lambda: b"")  # Stop OpenSSL from prompting for a password.
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise CertificateError(
                f"{key} is not the key of the certificate in {cert}; use the matching private key"
            ) from error
        if error.reason == "EE_KEY_TOO_SMALL":
            raise CertificateError(f"the RSA key in {key} is too short; use at least 2048 bits") from error
        raise CertificateError(
            f"{cert} and {key} are not a valid certificate and private key: {error.reason}"
        ) from error


def flaw_of(cert: Path, key: Path) -> str | None:
    """Return the reason why any server would reject a client certificate, such as "certificate has expired".

    The check is an in-memory handshake with a server that trusts the certificate directly, so the issuer does not
    matter. Returns None if the certificate is accepted. Raises CertificateError if the files cannot be used.
    """
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    server.verify_mode = ssl.CERT_REQUIRED
    for context in (server, client):
        show(context, cert, key)
    trust(server, cert)

    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client_side = client.wrap_bio(to_client, to_server)
    server_side = server.wrap_bio(to_server, to_client, server_side=True)

    # The server verifies the client's certificate in the second round trip.
    for side in (client_side, server_side, client_side, server_side):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            pass  # This side is waiting for data from the other side.
        except ssl.SSLCertVerificationError as error:
            return error.verify_message
    return None


def log_kept(why: object) -> None:
    """Log that changed files are not used, and why."""
    _logger.warning("cannot reload the TLS files: %s; continuing to use the previous certificates", why)


def state_of(file: Path) -> FileState | None:
    """Return a value that changes when a file is modified or replaced, or None if the file is not accessible."""
    try:
        found = os.stat(file)
    except OSError:
        return None
    return FileState(changed_at_ns=found.st_ctime_ns, size_bytes=found.st_size, inode=found.st_ino)


def why_not_connected(cause: Exception, tls: Tls | None) -> str | None:
    """Explain why a node that accepted a connection has not completed the handshakes, if TLS may be the reason.

    The result contains no colon, because the text before the last colon is dropped when the errors of several nodes are
    combined.
    """
    if isinstance(cause, ssl.SSLCertVerificationError):
        return _why_not_verified(cause.verify_message, tls)

    if isinstance(cause, ssl.SSLError):
        reason = getattr(cause, "reason", None) or str(cause.strerror)
        if "ALPN" in reason or "NO_APPLICATION_PROTOCOL" in reason:
            return "the address is not a node's client port (use the node's client address)"
        if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"):
            return "the node does not use TLS, but the client is configured for TLS"
        if "ALERT" not in reason:
            return f"the TLS handshake failed ({reason})"
    elif not isinstance(cause, EOFError | ConnectionResetError | BrokenPipeError):
        return None

    # The node has sent an alert or closed the connection, and neither gives a reason.
    return f"the node closed the connection, possibly because it {_likely_rejection(tls)} or has too many connections"


def _why_not_verified(message: str, tls: Tls | None) -> str:
    """Explain OpenSSL's message about a node's certificate that the client has rejected."""
    mismatch = re.search("certificate is not valid for '(.*)'", message)
    if mismatch:
        remedy = f" ({_IP_ADDRESS_REMEDY})" if message.startswith("IP address") else ""
        return f"the node's certificate is not valid for {mismatch[1]}{remedy}"
    if message.startswith(("unable to get", "self signed", "self-signed")):
        trusted = "trusted by this system" if tls is None or tls.ca is None else f"in {tls.ca}"
        return f"the node's certificate is not signed by a CA {trusted} (set `ca` to the cluster's CA file)"
    return f"the node's certificate was rejected ({message})"


def _likely_rejection(tls: Tls | None) -> str:
    """Return the most likely reason for which a node rejects a client with these settings."""
    if tls is None:
        return "requires TLS (set `ca` to the cluster's CA file)"
    if tls.cert is None or tls.key is None:
        return "requires a client certificate (set `cert` and `key`)"
    try:
        flaw = flaw_of(tls.cert, tls.key) or "it may not trust the CA that signed it"
    except CertificateError as error:  # The files have changed since they were loaded.
        flaw = str(error).replace(": ", ", ")
    return f"rejected the certificate in {tls.cert} ({flaw})"
