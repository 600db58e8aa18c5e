"""Checks which key types and CA files work with gRPC, through real handshakes with a local server."""

import asyncio
import shutil
import ssl
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from ostraka._transport import TransportError
from ostraka._transport import grpc as grpc_transport
from ostraka._transport.tls import CertificateError, Tls, client_contexts
from ostraka.errors import Status
from ostraka_server.api.grpc.server import listen, new_server
from ostraka_server.base import config
from ostraka_server.base.tls.certificates import Certificates
from ostraka_server.base.tls.pem import cas_in, read_ca
from tests.certificates import create_certs, node_ca
from tests.e2e.harness import tool
from tests.server.base.tls.handshakes import EC, handshake, issue

NEW_KEY = {
    "RSA": "rsa:2048",
    "ECDSA P-256": EC + "P-256",
    "ECDSA P-384": EC + "P-384",
    "ECDSA P-224": EC + "P-224",
    "ECDSA P-521": EC + "P-521",
    "Ed25519": "ed25519",
    "Ed448": "ed448",
    "RSA-PSS": "rsa-pss",
    "ECDSA secp256k1": EC + "secp256k1",
    "ECDSA brainpoolP256r1": EC + "brainpoolP256r1",
    "ECDSA with explicit curve parameters": EC + "P-256 -pkeyopt ec_param_enc:explicit",
}
TYPES = list(NEW_KEY)
FOR_HANDSHAKES, FOR_CAS = TYPES[:3], TYPES[:6]
GRPC_ROOTS = "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"


def node(certs: Path, **others: Path) -> Certificates:
    return Certificates(config.Tls(ca=certs / "ca.crt", cert=certs / "n1.crt", key=certs / "n1.key", **others))


def mutual(certs: Path) -> Tls:
    return Tls(certs / "ca.crt", certs / "n1.crt", certs / "n1.key")


def connects(server_certificates: Certificates, client: Tls) -> bool:
    async def attempt() -> bool:
        server, transport = new_server(config.Limits(), {}), grpc_transport.GrpcTransport(tls=client)
        address = listen(server, config.Address("127.0.0.1", 0), certificates=server_certificates)
        await server.start()
        try:
            with pytest.raises(TransportError) as failed:
                await transport.unary(str(address), "/test.Service/Missing", b"", 30.0)
        finally:
            await transport.close()
            await server.stop(None)
        return failed.value.error.code == Status.UNIMPLEMENTED

    return asyncio.run(attempt())


@pytest.fixture
def certs(tmp_path: Path) -> Path:
    return create_certs(tmp_path / "certs", "n1")


@pytest.mark.long
@pytest.mark.parametrize(
    ("of_ca", "own"),
    [*((each, "ECDSA P-256") for each in FOR_CAS), *(("ECDSA P-256", each) for each in FOR_HANDSHAKES)],
)
def test_every_accepted_key_type_works_for_nodes_and_clients(tmp_path: Path, of_ca: str, own: str) -> None:
    issue(tmp_path, "ca", NEW_KEY[of_ca])
    issue(tmp_path, "n1", NEW_KEY[own])
    assert connects(node(tmp_path, client_ca=tmp_path / "ca.crt"), mutual(tmp_path))


@pytest.mark.long
@pytest.mark.parametrize("key_type", TYPES[len(FOR_HANDSHAKES) :])
def test_other_key_types_are_rejected_at_startup_and_on_renewal(
    certs: Path, key_type: str, caplog: pytest.LogCaptureFixture
) -> None:
    running = node(certs)
    client = ssl.create_default_context(cafile=certs / "ca.crt")
    client.load_cert_chain(certs / "n1.crt", certs / "n1.key")

    def presented():
        return [handshake(port, client).getpeercert(binary_form=True) for port in (running.replicas, running.http)]

    before = presented(), running.expiry()
    issue(certs, "n1", NEW_KEY[key_type])
    message = rf"n1\.crt has a key type that gRPC does not support \({key_type}\)"
    with pytest.raises(CertificateError, match=message):
        node(certs)
    running.reload()
    assert (presented(), running.expiry()) == before
    assert f"({key_type})" in caplog.text


@pytest.mark.long
@pytest.mark.parametrize("key_type", TYPES[len(FOR_CAS) :])
def test_an_unsupported_ca_is_rejected_unless_it_is_one_of_several(certs: Path, tmp_path: Path, key_type: str) -> None:
    issue(tmp_path, "ca", NEW_KEY[key_type])
    unsupported = (tmp_path / "ca.crt").read_bytes()
    with pytest.raises(CertificateError, match=rf"the CA in .*\({key_type}\)"):
        read_ca(tmp_path / "ca.crt")
    (tmp_path / "ca.crt").write_bytes(unsupported + (certs / "ca.crt").read_bytes())
    assert connects(node(certs, client_ca=tmp_path / "ca.crt"), mutual(certs))
    (certs / "n1.crt").write_bytes((certs / "n1.crt").read_bytes() + unsupported)
    with pytest.raises(CertificateError, match=rf"an intermediate CA in .*\({key_type}\)"):
        node(certs)


@pytest.mark.long
def test_ostraka_certs_does_not_issue_certificates_from_an_unsupported_ca(tmp_path: Path) -> None:
    issue(tmp_path, "ca", NEW_KEY["ECDSA secp256k1"])
    with pytest.raises(ValueError, match=r"the CA in .*\(ECDSA secp256k1\)"):
        create_certs(tmp_path, "n1")
    assert not (tmp_path / "n1.crt").exists()


def reissued_ca(certs: Path, from_day: int, to_day: int) -> bytes:
    """Return the CA's certificate with the same name and key, but valid between other days, counted from today."""
    ca, now = node_ca(certs), datetime.now(UTC)
    name, period = ca.certificate.subject, (now + timedelta(from_day), now + timedelta(to_day))
    extensions = list(ca.certificate.extensions)
    builder = x509.CertificateBuilder(name, name, ca.key.public_key(), x509.random_serial_number(), *period, extensions)
    return builder.sign(ca.key, hashes.SHA256()).public_bytes(Encoding.PEM)


@pytest.mark.scaled
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("days", [(-9, -1), (1, 9)], ids=["expired", "not yet valid"])
def test_an_invalid_copy_of_a_ca_does_not_hide_the_valid_one(certs: Path, days: tuple[int, int], order: int) -> None:
    copies = [(certs / "ca.crt").read_bytes(), reissued_ca(certs, *days)]
    (certs / "ca.crt").write_bytes(b"".join(copies[::order]))
    assert connects(node(certs, client_ca=certs / "ca.crt"), mutual(certs))


@pytest.mark.long
@pytest.mark.parametrize(
    ("anchor", "trusted"), [("root.crt", True), ("ca.crt", True), ("n1.crt", True), ("n2.crt", False)]
)
def test_a_client_may_trust_any_certificate_of_the_chain(tmp_path: Path, anchor: str, trusted: bool) -> None:
    command = f"{tool('openssl')} req -x509 -newkey {EC}P-256 -nodes -subj /CN={{0}}"
    command += " -keyout {0}.key -out {0}.crt"
    for each in (command.format("root"), command.format("ca") + " -CA root.crt -CAkey root.key"):
        subprocess.run(each.split(), cwd=tmp_path, check=True, capture_output=True)
    for name in ("n1", "n2"):
        issue(tmp_path, name, NEW_KEY["ECDSA P-256"])
    (tmp_path / "chain.crt").write_bytes((tmp_path / "n1.crt").read_bytes() + (tmp_path / "ca.crt").read_bytes())
    files = config.Tls(ca=tmp_path / "root.crt", cert=tmp_path / "chain.crt", key=tmp_path / "n1.key")
    assert connects(Certificates(files), Tls(tmp_path / anchor)) is trusted


def test_an_expired_ca_alone_is_not_trusted(certs: Path) -> None:
    (certs / "old.crt").write_bytes(reissued_ca(certs, -9, -1))
    assert not connects(node(certs), Tls(certs / "old.crt"))


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Point the system's CAs at cert.pem and certs/, which do not exist, in a directory with an unrelated ca.crt."""
    root = create_certs(tmp_path / "machine", "unrelated")
    monkeypatch.delenv(GRPC_ROOTS, raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", f"{root}/cert.pem")
    monkeypatch.setenv("SSL_CERT_DIR", f"{root}/certs")
    return root


@pytest.mark.scaled
@pytest.mark.parametrize(
    ("file", "variables", "trusted"),
    [
        ("cert.pem", {}, True),
        ("own.pem", {}, False),
        ("own.pem", {GRPC_ROOTS: "own.pem"}, True),
        ("cert.pem", {GRPC_ROOTS: "ca.crt"}, False),
    ],
)
def test_the_cas_that_are_trusted_by_default(
    certs: Path, machine: Path, monkeypatch: pytest.MonkeyPatch, file: str, variables: dict[str, str], trusted: bool
) -> None:
    monkeypatch.chdir(machine)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    shutil.copy(certs / "ca.crt", machine / file)
    assert connects(node(certs), Tls()) is trusted


def test_an_explicit_ca_replaces_the_defaults(certs: Path, machine: Path) -> None:
    shutil.copy(certs / "ca.crt", machine / "cert.pem")
    assert not connects(node(certs), Tls(machine / "ca.crt"))


@pytest.mark.usefixtures("machine")
def test_a_missing_file_in_grpcs_variable_does_not_enable_the_systems_cas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(GRPC_ROOTS, "missing.pem")
    with pytest.raises(CertificateError, match=r"cannot read missing\.pem"):
        client_contexts(Tls())


def test_a_damaged_ca_is_skipped_without_affecting_the_next(certs: Path) -> None:
    pem = (certs / "ca.crt").read_text()
    der = ssl.PEM_cert_to_DER_cert(pem)
    for length in range(len(der)):
        assert cas_in((ssl.DER_cert_to_PEM_cert(der[:length]) + pem).encode()) == cas_in(pem.encode()) != {}
