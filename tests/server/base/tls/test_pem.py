"""A node rejects a file that gRPC could not use, with an error that names the file."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from ostraka._transport.tls import CertificateError
from ostraka_server.base.tls.pem import parse, read_ca, read_pair

KEYS = {
    "ECDSA P-256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "ECDSA P-521": lambda: ec.generate_private_key(ec.SECP521R1()),
    "Ed25519": ed25519.Ed25519PrivateKey.generate,
    "Ed448": ed448.Ed448PrivateKey.generate,
}
MALFORMED = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"


def self_signed(folder: Path, key: Any) -> tuple[Path, Path]:
    name, now = x509.Name.from_rfc4514_string("CN=n1"), datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + timedelta(days=1))
    certificate = builder.sign(key, hashes.SHA256() if isinstance(key, ec.EllipticCurvePrivateKey) else None)
    (folder / "n1.crt").write_bytes(certificate.public_bytes(Encoding.PEM))
    (folder / "n1.key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return folder / "n1.crt", folder / "n1.key"


@pytest.mark.parametrize(
    ("key_type", "roles"), [("ECDSA P-256", "ca node"), ("ECDSA P-521", "ca"), ("Ed25519", "ca"), ("Ed448", "")]
)
def test_a_key_type_is_accepted_only_in_the_roles_that_grpc_supports(tmp_path: Path, key_type: str, roles: str) -> None:
    cert, key = self_signed(tmp_path, KEYS[key_type]())
    for role, read in (("ca", lambda: read_ca(cert)), ("node", lambda: read_pair(cert, key))):
        if role in roles.split():
            assert read()
        else:
            with pytest.raises(CertificateError, match=rf"n1\.crt has a key type .* \({key_type}\)"):
                read()


def test_a_malformed_certificate_is_reported(tmp_path: Path) -> None:
    file = tmp_path / "ca.crt"
    file.write_bytes(MALFORMED)
    for read in (lambda: read_ca(file), lambda: parse(MALFORMED, file)):
        with pytest.raises(CertificateError, match=r"ca\.crt"):
            read()
