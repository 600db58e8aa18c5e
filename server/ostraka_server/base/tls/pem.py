"""Reads the PEM files of a node, and rejects the key types that gRPC clients with BoringSSL cannot use."""

import re
import ssl
from contextlib import suppress
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from cryptography.x509.oid import PublicKeyAlgorithmOID

from ostraka._transport.tls import CertificateError, read_pem, show, trust

KEY_TYPES: Final = ("ECDSA P-256", "ECDSA P-384", "RSA")
"""The key types with which gRPC can complete a handshake."""
CA_KEY_TYPES: Final = (*KEY_TYPES, "ECDSA P-224", "ECDSA P-521", "Ed25519")
"""The key types whose signatures on certificates gRPC can verify."""

_ALGORITHMS: Final = {
    PublicKeyAlgorithmOID.RSAES_PKCS1_v1_5: "RSA",
    PublicKeyAlgorithmOID.RSASSA_PSS: "RSA-PSS",
    PublicKeyAlgorithmOID.DSA: "DSA",
    PublicKeyAlgorithmOID.ED25519: "Ed25519",
    PublicKeyAlgorithmOID.ED448: "Ed448",
}
_PRIME_FIELD: Final = bytes.fromhex("06072a8648ce3d0101")
"""The object identifier that begins explicit curve parameters. `cryptography` reports such a curve by its name."""

_BLOCK: Final = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----")


def read_ca(file: Path) -> bytes:
    """Return the contents of a CA file, of which gRPC must be able to use at least one CA. Raises CertificateError."""
    trust(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), file)
    pem = read_pem(file)
    key_types = [_key_type(ca) for ca in cas_in(pem)]
    if key_types and set(key_types).isdisjoint(CA_KEY_TYPES):
        raise _unsupported(f"the CA in {file}", key_types[0])
    return pem


def read_pair(cert: Path, key: Path) -> tuple[bytes, bytes]:
    """Return the contents of a certificate's file and of its key's file. Raises CertificateError."""
    show(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), cert, key)
    pem = read_pem(cert)
    own, *of_cas = map(_key_type, parse(pem, cert))
    if own not in KEY_TYPES:
        raise _unsupported(f"the certificate in {cert}", own)
    for key_type in of_cas:
        if key_type not in CA_KEY_TYPES:
            raise _unsupported(f"an intermediate CA in {cert}", key_type)
    return pem, read_pem(key)


def parse(pem: bytes, file: Path) -> list[x509.Certificate]:
    """Return the certificates in the contents of `file`. Raises CertificateError if one of them is malformed."""
    try:
        return x509.load_pem_x509_certificates(pem)
    except (ValueError, x509.InvalidVersion) as error:
        raise CertificateError(f"cannot read {file}: {error}") from error


def cas_in(pem: bytes) -> dict[x509.Certificate, bytes]:
    """Return the CAs of a bundle, each with its text. A CA that only OpenSSL can parse does not hide the others."""
    found = {}
    for block in _BLOCK.findall(pem):
        with suppress(ValueError, x509.InvalidVersion):
            found[x509.load_pem_x509_certificate(block)] = block
    return found


def _key_type(certificate: x509.Certificate) -> str:
    algorithm = certificate.public_key_algorithm_oid
    if algorithm != PublicKeyAlgorithmOID.EC_PUBLIC_KEY:
        return _ALGORITHMS.get(algorithm, algorithm.dotted_string)
    if _PRIME_FIELD in certificate.tbs_certificate_bytes:
        return "ECDSA with explicit curve parameters"

    try:
        key = certificate.public_key()
    except ValueError, UnsupportedAlgorithm:
        return "ECDSA with an uncommon curve"
    assert isinstance(key, EllipticCurvePublicKey)
    return "ECDSA " + re.sub(r"secp(\d+)r1", r"P-\1", key.curve.name)


def _unsupported(what: str, key_type: str) -> CertificateError:
    return CertificateError(
        f"{what} has a key type that gRPC does not support ({key_type}); "
        "replace it with one that has an ECDSA P-256, ECDSA P-384 or RSA key"
    )
