"""TLS certificates for clients and nodes, loaded from PEM files that can be replaced while the process runs.

1. An object built from files is rebuilt when one of the files changes. The new object applies to new connections.
2. If the files are unreadable or do not match, the previous object stays in use. This is necessary because a
   certificate and its key are two files, which cannot be replaced atomically.
"""

import codecs
import logging
import os
import re
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, NamedTuple

_IP_ADDRESS_REMEDY: Final = (
    "it does not list this address as a subject alternative name of type IP, and an address that is listed as a DNS "
    "name or as the common name does not count; reissue the certificate, or connect by a host name that it lists"
)

_ENCODING_REMEDY: Final = "if the file is in UTF-16 or DER, convert it to PEM in ASCII"

NOT_YET_VALID: Final = "certificate is not yet valid"
"""OpenSSL's message for a certificate, or its CA, whose validity begins in the future."""

_logger: Final = logging.getLogger("ostraka")


class FileState(NamedTuple):
    """The attributes by which a modified or replaced file is recognized."""

    changed_at_ns: int
    size_bytes: int
    inode: int


class CertificateError(ValueError):
    """A certificate, key or CA file is unreadable or invalid. The message names the file and the reason."""


class MadeOfFiles[Made]:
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


@dataclass(frozen=True, slots=True)
class Tls:
    """The TLS settings of a client: the CAs that it trusts and, optionally, its own certificate and private key.

    Raises ValueError if only one of `cert` and `key` is given.
    """

    ca: Path | None = None
    """The CA certificates used to verify nodes. By default, the system's CAs."""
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

    def load_into(self, context: ssl.SSLContext) -> None:
        """Validate the TLS files, and make `context` use them. Raises CertificateError."""
        if self.ca is not None:
            trust(context, self.ca)
        if self.cert is not None and self.key is not None:
            show(context, self.cert, self.key)

    def flaw(self) -> str | None:
        """Return why any server would reject the client certificate, if there is a reason. Raises CertificateError."""
        assert self.cert is not None and self.key is not None
        return flaw_of(self.cert, self.key)

    def _source(self) -> object:
        """Return anything other than `files` that `load_into` reads. A node's settings read only from memory."""
        return None


def client_contexts(tls: Tls) -> MadeOfFiles[ssl.SSLContext]:
    """Return the TLS settings of a gRPC client, which follow the files of `tls`. Raises CertificateError."""
    # A program may have set gRPC's variable in order to trust fewer CAs than the system does.
    grpc_roots = os.environ.get("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH")
    if tls.ca is None and grpc_roots:
        tls = replace(tls, ca=Path(grpc_roots))

    def make() -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.set_alpn_protocols(["h2"])
        if tls.ca is None:
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # The default CAs need not be roots either.
            context.load_default_certs()
        tls.load_into(context)
        return context

    return MadeOfFiles(tls.files, make, tls._source)


def read_pem(file: Path) -> bytes:
    """Read a file and strip any byte-order mark, which gRPC does not accept. Raises CertificateError."""
    try:
        return file.read_bytes().removeprefix(codecs.BOM_UTF8)
    except OSError as error:
        raise CertificateError(f"cannot read {file}: {error.strerror}") from error


def trust(context: ssl.SSLContext, ca: Path) -> None:
    """Make `context` trust the CAs in the file `ca`. As in gRPC, they need not be root CAs.

    Raises CertificateError if the file is unreadable or invalid.
    """
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        context.load_verify_locations(ca)
    except ssl.SSLError as error:
        _check_layout(ca)
        raise CertificateError(f"{ca} contains no PEM certificate, or a truncated one; {_ENCODING_REMEDY}") from error
    except OSError as error:
        raise CertificateError(f"cannot read {ca}: {error.strerror}") from error


def show(context: ssl.SSLContext, cert: Path, key: Path) -> None:
    """Make `context` present this certificate to peers. Raises CertificateError if the files cannot be used."""
    # Check each file first, because OpenSSL does not report which one it could not use.
    if b"BEGIN CERTIFICATE" not in read_pem(cert):
        raise CertificateError(f"{cert} contains no PEM certificate; {_ENCODING_REMEDY}")
    key_pem = read_pem(key)
    if b"PRIVATE KEY" not in key_pem:
        raise CertificateError(f"{key} contains no PEM private key; {_ENCODING_REMEDY}")
    if b"ENCRYPTED" in key_pem:
        raise CertificateError(
            f"{key} is protected by a password, which is not supported: decrypt it with `openssl pkey`"
        )

    try:
        context.load_cert_chain(cert, key, password=lambda: b"")  # Stop OpenSSL from prompting for a password.
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise CertificateError(
                f"{key} is not the key of the certificate in {cert}; use the matching private key"
            ) from error
        if error.reason == "EE_KEY_TOO_SMALL":
            raise CertificateError(f"the RSA key in {key} is too short; use at least 2048 bits") from error
        _check_layout(cert)
        _check_layout(key)
        why = error.reason or "one of the files is truncated or damaged"
        raise CertificateError(f"{cert} and {key} are not a valid certificate and private key: {why}") from error


def _check_layout(file: Path) -> None:
    """Raise CertificateError if a file that OpenSSL has rejected still has the layout of a YAML or JSON string."""
    pem = read_pem(file)
    if re.search(rb"(?m)^[ \t]+-----(BEGIN|END) ", pem):
        raise CertificateError(f"{file} is indented, which PEM does not allow; remove the spaces before each line")
    if re.search(rb"-----BEGIN [^\r\n]*-----END ", pem):
        raise CertificateError(f"{file} has lost its line breaks; put each BEGIN and END marker on a line of its own")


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
            return rejection_of(error)
    return None


def rejection_of(error: ssl.SSLCertVerificationError) -> str:
    """Return why OpenSSL has rejected a certificate. If it is not yet valid, the text names the likely cause."""
    if error.verify_message == NOT_YET_VALID:
        return f"{NOT_YET_VALID}, so the clock of this machine or of the one that issued it is probably wrong"
    return error.verify_message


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
        return _why_not_verified(rejection_of(cause), tls)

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
        flaw = tls.flaw() or "it may not trust the CA that signed it, or its clock may be wrong"
    except CertificateError as error:  # The files have changed since they were loaded.
        flaw = str(error).replace(": ", ", ")
    return f"rejected the certificate in {tls.cert} ({flaw})"
