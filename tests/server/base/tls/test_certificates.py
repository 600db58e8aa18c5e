"""How a node loads and uses its certificates."""

import ssl
import subprocess
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from ostraka._transport.tls import CertificateError, Tls, client_contexts
from ostraka_server.base.tls.certificates import Certificates
from ostraka_server.base.tls.identities import names_in
from tests.certificates import create_certs
from tests.e2e.harness import tool
from tests.server.base.tls.handshakes import handshake
from tests.server.base.tls.listeners import settings
from tests.server.base.tls.organization import NODE_NAMES, Organization


def test_whether_a_client_certificate_is_required_depends_on_the_port(tmp_path: Path) -> None:
    certs = create_certs(tmp_path, "n1", clients=("shop",))
    open_to_all = Certificates(settings(certs))
    assert open_to_all.replicas.get().verify_mode is ssl.CERT_REQUIRED
    assert open_to_all.http.get().verify_mode is ssl.CERT_NONE
    assert open_to_all.client_ca_files == ()
    closed = Certificates(settings(certs, client_ca=certs / "client-ca.crt", http_ca=certs / "client-ca.crt"))
    assert closed.http.get().verify_mode is ssl.CERT_REQUIRED
    assert len(closed.http.get().get_ca_certs()) == 2, "a node must be able to call its own health check"
    assert set(closed.client_ca_files) == {certs / "client-ca.crt", certs / "ca.crt"}, (
        "nodes must be able to forward calls"
    )


def test_the_http_port_accepts_no_certificate_or_one_that_the_client_port_would(tmp_path: Path) -> None:
    organization = Organization(tmp_path)
    port = Certificates(replace(organization.settings("n1", "root", NODE_NAMES, "people"), http_ca=None)).http
    for client in Tls(organization.crt("root")), organization.client("shop"), organization.client("n2"):
        handshake(port, client_contexts(client).get())
    with pytest.raises(ssl.SSLCertVerificationError, match="not from a CA for clients"):
        handshake(port, client_contexts(organization.client("mail")).get())


def test_the_expiry_follows_the_current_file(tmp_path: Path) -> None:
    certificates = Certificates(settings(create_certs(tmp_path, "n1", days=3)))
    now = datetime.now(UTC)
    assert certificates.expiry() == pytest.approx((now + timedelta(days=3)).timestamp(), abs=60)
    create_certs(tmp_path, "n1", days=9)
    certificates.reload()
    assert certificates.expiry() == pytest.approx((now + timedelta(days=9)).timestamp(), abs=60)


def test_a_new_certificate_is_already_valid(tmp_path: Path) -> None:
    certificates = Certificates(settings(create_certs(tmp_path, "n1", days=3)))
    day_s = 24 * 3600
    assert certificates.expiry() - 4 * day_s < certificates.start() <= datetime.now(UTC).timestamp()


def test_a_node_does_not_start_with_a_mismatched_key(tmp_path: Path) -> None:
    certs = create_certs(tmp_path, "n1", "n2")
    (certs / "n1.key").write_bytes((certs / "n2.key").read_bytes())
    with pytest.raises(CertificateError, match=r"n1\.key is not the key of the certificate"):
        Certificates(settings(certs))


def test_the_names_of_a_certificate_are_its_common_name_and_dns_names() -> None:
    certificate = {
        "subject": ((("organizationName", "shop"),), (("commonName", "n1"),)),
        "subjectAltName": (("DNS", "db1"), ("IP Address", "10.0.0.1")),
    }
    assert names_in(certificate) == {"n1", "db1"}
    assert names_in({}) == frozenset()


def test_the_expiry_is_that_of_the_certificate_in_use(tmp_path: Path) -> None:
    certificates = Certificates(settings(create_certs(tmp_path / "certs", "n1", days=3)))
    before = certificates.expiry()
    (create_certs(tmp_path / "new", "n1", days=90) / "n1.crt").replace(tmp_path / "certs" / "n1.crt")
    certificates.reload()
    assert certificates.expiry() == before, "the new certificate must not be used before its key arrives"


@pytest.mark.long
def test_a_key_type_that_grpc_does_not_support_is_rejected(tmp_path: Path) -> None:
    certs = create_certs(tmp_path, "n1")
    command = f"{tool('openssl')} req -x509 -newkey ed25519 -nodes -subj /CN=n1 -keyout n1.key -out n1.crt"
    subprocess.run(command.split(), cwd=certs, check=True, capture_output=True)
    with pytest.raises(CertificateError, match=r"n1\.crt has a key type that gRPC does not support \(Ed25519\)"):
        Certificates(settings(certs))
