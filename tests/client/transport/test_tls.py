"""A client's certificate files: validation, error messages and reloading."""

import logging
import ssl
import textwrap
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

import ostraka
from ostraka import aio
from ostraka._core.routing.endpoints import tls_of
from ostraka._transport.tls import CertificateError, Tls, client_contexts, flaw_of, why_not_connected
from tests.certificates import EXPIRED, create_certs


@pytest.fixture
def certs(tmp_path: Path) -> Path:
    return create_certs(tmp_path / "certs", "n1", "n2", clients=("shop",))


def test_an_unusable_file_is_named_in_the_error(certs: Path) -> None:
    with pytest.raises(CertificateError, match=r"n2\.key is not the key of the certificate in .*n1\.crt"):
        client_contexts(Tls(cert=certs / "n1.crt", key=certs / "n2.key"))
    with pytest.raises(CertificateError, match=r"cannot read .*gone\.crt: No such file"):
        client_contexts(Tls(ca=certs / "gone.crt"))
    with pytest.raises(CertificateError, match=r"cannot read .*gone\.key: No such file"):
        client_contexts(Tls(cert=certs / "n1.crt", key=certs / "gone.key"))
    with pytest.raises(CertificateError, match=r"n1\.key contains no PEM certificate, or a truncated one"):
        client_contexts(Tls(ca=certs / "n1.key"))
    with pytest.raises(CertificateError, match=r"n1\.key contains no PEM certificate; .* UTF-16"):
        client_contexts(Tls(cert=certs / "n1.key", key=certs / "n1.crt"))
    with pytest.raises(ValueError, match="cert and key must be used together"):
        Tls(cert=certs / "n1.crt")


@pytest.mark.parametrize("name", ["ca.crt", "n1.crt", "n1.key"])
@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        (lambda pem: textwrap.indent(pem, "    "), "is indented"),
        (lambda pem: pem.replace("\n", "\n  "), "is indented"),
        (lambda pem: pem.replace("\n", r"\n"), "has lost its line breaks"),
        (lambda pem: pem[:100], ".*truncated"),
    ],
    ids=["indented", "indented after the first line", "escaped", "truncated"],
)
def test_the_error_for_a_badly_copied_file_gives_the_cause(certs: Path, name: str, damage, cause: str) -> None:
    (certs / name).write_text(damage((certs / name).read_text()))
    with pytest.raises(CertificateError, match=f"{name} {cause}"):
        client_contexts(Tls(certs / "ca.crt", certs / "n1.crt", certs / "n1.key"))


def test_changed_files_are_reloaded_once_they_match(certs: Path, caplog: pytest.LogCaptureFixture) -> None:
    cert, key = certs / "n1.crt", certs / "n1.key"
    present = client_contexts(Tls(certs / "ca.crt", cert, key))
    before = present.get()
    assert present.get() is before
    create_certs(certs.with_name("new"), "n1")
    with caplog.at_level(logging.WARNING, "ostraka"):
        (certs.with_name("new") / "n1.key").replace(key)
        assert present.get() is before and present.get() is before
        assert len(caplog.records) == 1 and "continuing to use the previous certificates" in caplog.text, "one warning"
        (certs.with_name("new") / "n1.crt").replace(cert)
        assert present.get() != before and present.get() is present.get()
        renewed = present.get()
        cert.unlink()
        assert present.get() is renewed, "a deleted file must leave the previous certificate in use"


@pytest.mark.parametrize("kind", [ostraka.Client, aio.Client])
def test_invalid_files_are_rejected_by_the_constructor(kind: type[ostraka.Client], certs: Path) -> None:
    with pytest.raises(ValueError, match="must be used together"):
        kind("db1", cert=certs / "shop.crt")
    with pytest.raises(ValueError, match="cannot read"):
        kind("db1", ca=certs / "gone")


def test_tls_is_enabled_by_a_file_or_a_scheme() -> None:
    assert tls_of("db1", None, None, None) is None
    assert tls_of(["http://db1:7401"], None, None, None) is None
    assert tls_of(None, None, None, None) is None
    assert tls_of("db1", "ca.crt", None, None) == Tls(Path("ca.crt"))
    for endpoints in ("ostrakas://db1", "HTTPS://db1:7401/", ["db1", " grpcs://db2"]):
        assert tls_of(endpoints, None, None, None) == Tls()


def test_urls_and_variables_name_the_files(certs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = f"ca={certs}/ca.crt&cert={certs}/shop.crt&key={certs}/shop.key"
    assert aio.Client.from_url(f"ostrakas://db1,db2:7402/?timeout=2&{files}")
    with pytest.raises(ValueError, match=r"unknown option, 'ca'.*TLS options need ostrakas://"):
        aio.Client.from_url(f"ostraka://db1/?{files}")
    with pytest.raises(ValueError, match="cannot read"):
        aio.Client.from_url("ostrakas://db1/?ca=gone.crt")
    monkeypatch.setenv("OSTRAKA_ENDPOINTS", "ostrakas://db1,ostrakas://db2")
    monkeypatch.setenv("OSTRAKA_CA", str(certs / "gone.crt"))
    with pytest.raises(ValueError, match="cannot read"):
        aio.Client.from_env()
    assert aio.Client.from_env(ca=certs / "ca.crt")


OWN = Tls(Path("ca.crt"), Path("me.crt"), Path("me.key"))


def unverified(message: str) -> ssl.SSLError:
    error = ssl.SSLCertVerificationError()
    error.verify_message = message
    return error


@pytest.mark.parametrize(
    ("cause", "tls", "says"),
    [
        (unverified("unable to get local issuer certificate"), OWN, "not signed by a CA in ca.crt"),
        (unverified("self-signed certificate"), Tls(), "not signed by a CA trusted by this system"),
        (unverified("certificate has expired"), OWN, "rejected (certificate has expired)"),
        (unverified("certificate is not yet valid"), OWN, "the clock of this machine"),
        (unverified("Hostname mismatch, certificate is not valid for 'db9'."), OWN, "certificate is not valid for db9"),
        (ssl.SSLError(1, "WRONG_VERSION_NUMBER"), OWN, "does not use TLS"),
        (ssl.SSLError(1, "TLSV1_ALERT_NO_APPLICATION_PROTOCOL"), OWN, "not a node's client port"),
        (ssl.SSLError(1, "TLSV13_ALERT_CERTIFICATE_REQUIRED"), Tls(), "requires a client certificate"),
        (EOFError(), None, "it requires TLS"),
        (EOFError(), Tls(), "requires a client certificate"),
        (ConnectionResetError(), Tls(), "requires a client certificate"),
        (BrokenPipeError(), Tls(), "requires a client certificate"),
        (EOFError(), OWN, "it rejected the certificate in me.crt"),
    ],
)
def test_a_failed_handshake_is_explained(cause: Exception, tls: Tls | None, says: str) -> None:
    assert says in (why_not_connected(cause, tls) or "")


@pytest.mark.parametrize("cause", [ConnectionRefusedError(), TimeoutError()])
def test_other_failures_are_not_attributed_to_tls(cause: Exception) -> None:
    assert why_not_connected(cause, OWN) is None


def test_a_byte_order_mark_and_crlf_are_accepted(certs: Path) -> None:
    plain = (certs / "n1.crt").read_bytes()
    (certs / "n1.crt").write_bytes(b"\xef\xbb\xbf" + plain.replace(b"\n", b"\r\n"))
    assert flaw_of(certs / "n1.crt", certs / "n1.key") is None


def test_a_key_with_a_password_is_rejected_with_the_remedy(certs: Path) -> None:
    key = load_pem_private_key((certs / "n1.key").read_bytes(), None)
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret"))
    (certs / "n1.key").write_bytes(secret)
    with pytest.raises(CertificateError, match=r"n1\.key is protected by a password"):
        client_contexts(Tls(cert=certs / "n1.crt", key=certs / "n1.key"))


def test_an_expired_certificate_is_diagnosed(certs: Path, tmp_path: Path) -> None:
    assert flaw_of(certs / "shop.crt", certs / "shop.key") is None
    late = create_certs(tmp_path / "late", clients=("late",), days=EXPIRED)
    assert flaw_of(late / "late.crt", late / "late.key") == "certificate has expired"
