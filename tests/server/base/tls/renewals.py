"""Renews a node's certificate in place, with or without faults."""

from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID

from ostraka._protocol.certificate_names import NODE_NAME

FAULTS = "no clientAuth", "no serverAuth", "expired", "not yet valid", "no node name", "no shared name", "no host"


def renew(certs: Path, *faults: str, node: str = "n1") -> bytes:
    """Replace a certificate of `ostraka certs` with one for the same key that has these `FAULTS`, and return it."""
    assert set(faults) <= set(FAULTS)
    file = certs / f"{node}.crt"
    old = x509.load_pem_x509_certificate(file.read_bytes())
    name = "other" if "no node name" in faults else node
    first_day = -3 if "expired" in faults else 1 if "not yet valid" in faults else -1
    start = datetime.now(UTC) + timedelta(days=first_day)
    end = start + timedelta(days=2 if "expired" in faults else 300)
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    builder = x509.CertificateBuilder(old.issuer, subject, old.public_key(), x509.random_serial_number(), start, end)

    usages = {"no serverAuth": ExtendedKeyUsageOID.SERVER_AUTH, "no clientAuth": ExtendedKeyUsageOID.CLIENT_AUTH}
    names = {"no shared name": x509.DNSName(NODE_NAME), "no host": x509.IPAddress(ip_address("127.0.0.1"))}
    kept_usages = [usage for fault, usage in usages.items() if fault not in faults]
    kept_names = [each for fault, each in names.items() if fault not in faults]
    builder = builder.add_extension(x509.ExtendedKeyUsage(kept_usages), critical=False)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(name), *kept_names]), critical=False)

    ca_key = load_pem_private_key((certs / "ca.key").read_bytes(), None)
    pem = builder.sign(ca_key, hashes.SHA256()).public_bytes(Encoding.PEM)
    file.with_suffix(".new").write_bytes(pem)
    file.with_suffix(".new").replace(file)
    return pem
