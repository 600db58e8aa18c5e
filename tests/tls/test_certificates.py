"""What a node makes of its certificates."""

from __future__ import annotations

import ssl
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from ostraka.tls import CertificateError
from ostraka_server.config import Tls
from ostraka_server.tls.certificates import Certificates, names_in
from tests.certificates import made
from tests.e2e.harness import tool


def settings(certs: Path, node: str = "n1", **others: Path) -> Tls:
    return Tls(ca=certs / "ca.crt", cert=certs / f"{node}.crt", key=certs / f"{node}.key", **others)


def test_who_has_to_show_a_certificate_depends_on_the_port(tmp_path: Path) -> None:
    certs = made(tmp_path, "n1", clients=("shop",))
    open_to_all = Certificates(settings(certs))
    assert open_to_all.replicas.get().verify_mode is ssl.CERT_REQUIRED
    assert open_to_all.http.get().verify_mode is ssl.CERT_NONE
    assert open_to_all.client_authorities == ()
    closed = Certificates(settings(certs, client_ca=certs / "client-ca.crt", http_ca=certs / "client-ca.crt"))
    assert closed.http.get().verify_mode is ssl.CERT_REQUIRED
    assert len(closed.http.get().get_ca_certs()) == 2, "a node asks itself whether it is well"
    assert set(closed.client_authorities) == {certs / "client-ca.crt", certs / "ca.crt"}, "nodes forward calls"


def test_the_expiry_is_that_of_the_file_as_it_is(tmp_path: Path) -> None:
    certificates = Certificates(settings(made(tmp_path, "n1", days=3)))
    now = datetime.now(UTC)
    assert certificates.expiry() == pytest.approx((now + timedelta(days=3)).timestamp(), abs=60)
    made(tmp_path, "n1", days=9)
    assert certificates.expiry() == pytest.approx((now + timedelta(days=9)).timestamp(), abs=60)


def test_a_certificate_starts_before_it_is_used(tmp_path: Path) -> None:
    certificates = Certificates(settings(made(tmp_path, "n1", days=3)))
    day_s = 24 * 3600
    assert certificates.expiry() - 4 * day_s < certificates.start() <= datetime.now(UTC).timestamp()


def test_a_node_does_not_start_with_files_that_it_cannot_use(tmp_path: Path) -> None:
    certs = made(tmp_path, "n1", "n2")
    (certs / "n1.key").write_bytes((certs / "n2.key").read_bytes())
    with pytest.raises(CertificateError, match=r"n1\.key is not the key of the certificate"):
        Certificates(settings(certs))


def test_a_certificate_is_for_its_common_name_and_dns_names() -> None:
    certificate = {
        "subject": ((("organizationName", "shop"),), (("commonName", "n1"),)),
        "subjectAltName": (("DNS", "db1"), ("IP Address", "10.0.0.1")),
    }
    assert names_in(certificate) == {"n1", "db1"}
    assert names_in({}) == frozenset()


def test_the_expiry_is_that_of_the_certificate_which_is_shown(tmp_path: Path) -> None:
    certificates = Certificates(settings(made(tmp_path / "certs", "n1", days=3)))
    before = certificates.expiry()
    (made(tmp_path / "new", "n1", days=90) / "n1.crt").replace(tmp_path / "certs" / "n1.crt")
    assert certificates.expiry() == before, "its key has not come yet"


@pytest.mark.long
def test_a_kind_of_key_that_grpc_does_not_know_is_refused(tmp_path: Path) -> None:
    certs = made(tmp_path, "n1")
    command = f"{tool('openssl')} req -x509 -newkey ed25519 -nodes -subj /CN=n1 -keyout n1.key -out n1.crt"
    subprocess.run(command.split(), cwd=certs, check=True, capture_output=True)
    with pytest.raises(CertificateError, match=r"n1\.crt has a key type that gRPC does not support \(Ed25519\)"):
        Certificates(settings(certs))
