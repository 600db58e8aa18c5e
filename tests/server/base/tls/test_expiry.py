"""A node knows the expiry of the CAs and of the client certificates that its connections depend on."""

from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from ostraka_server.base.tls import expiry
from ostraka_server.base.tls.certificates import Certificates
from ostraka_server.services.status.forecasts import of_cas_and_clients
from tests.server.base.tls.handshakes import grpc_status, handshake
from tests.server.base.tls.organization import NODE_NAMES, Organization


@pytest.fixture
def wall(monkeypatch):
    """The node's wall clock, which is `days` ahead. OpenSSL keeps using the real time."""
    began = datetime.now(UTC).timestamp()
    wall = SimpleNamespace(days=0.0, unix_ms=lambda: 1000 * (began + 86_400 * wall.days))
    monkeypatch.setattr("ostraka_server.base.tls.certificates.SystemWallClock", lambda: wall)
    return wall


@pytest.fixture
def organization(tmp_path):
    organization = Organization(tmp_path)
    for name, issuer in ("root", "root"), ("nodes", "root"), ("people", "root"), ("clients", "people"):
        organization.issue(name, issuer, days=3000)
    organization.issue("n1", "nodes", "n1.db.example.com", days=365)
    return organization


def warnings(certificates, wall):
    return [(each.kind, each.message.split(". ")[0]) for each in of_cas_and_clients("n1", certificates, wall)]


def connect(organization, certificates, name="shop"):
    handshake(certificates.http, organization.node(name).to_replicas.get())


def test_a_root_that_expires_before_the_certificate_of_the_node_is_reported(organization, wall):
    organization.issue("short", "short", days=200)
    organization.issue("n1", "short", "n1", days=365)
    certificates = organization.node("n1", "short")
    wall.days = 169
    assert warnings(certificates, wall) == []
    wall.days = 180.5
    assert warnings(certificates, wall) == [("ca_expiring", "The CA 'CN=short' in tls.ca of n1 expires in 19 d")]


def test_a_retired_ca_is_not_reported(organization, wall):
    organization.issue("retired", "retired", days=2)
    for name in "root", "people":
        file = organization.crt(name)
        file.write_bytes(organization.crt("retired").read_bytes() + file.read_bytes())
    wall.days = 1.9
    assert warnings(organization.node("n1", clients="people"), wall) == []


def test_the_ca_of_the_clients_is_reported_until_its_file_has_a_successor(organization, wall):
    organization.issue("short", "short", days=20)
    certificates = organization.node("n1", clients="short")
    wall.days = 21
    assert [message for _, message in warnings(certificates, wall)] == [
        f"The CA 'CN=short' in {setting} of n1 has expired" for setting in ("tls.client_ca", "tls.http_ca")
    ]
    organization.crt("short").write_bytes(organization.crt("people").read_bytes())
    certificates.reload()
    assert warnings(certificates, wall) == []


@pytest.mark.deep
def test_a_client_is_reported_without_its_name_until_it_presents_a_renewed_certificate(organization, wall, caplog):
    organization.issue("shop", "clients", "shop.example.com", days=100)
    certificates = organization.node("n1", clients="people")
    connect(organization, certificates)
    wall.days = 96.5
    assert warnings(certificates, wall) == [], "the client may have renewed its certificate since it connected"

    connect(organization, certificates)
    (found,) = of_cas_and_clients("n1", certificates, wall)
    assert (found.kind, found.warning) == ("client_certificate_expiring", True)
    assert "expires in 3 d" in found.message and "shop" not in found.message
    assert "CN=shop" in str([vars(each) for each in caplog.records])

    organization.issue("shop", "clients", "shop.example.com", days=200)
    connect(organization, certificates)
    assert warnings(certificates, wall) == []


def test_a_client_that_depends_on_an_expiring_ca_is_reported_until_it_stays_away(organization, wall):
    organization.issue("clients", "people", days=200)
    organization.issue("shop", "clients", "shop.example.com", days=365)
    certificates = organization.node("n1", clients="people")
    wall.days = 180
    connect(organization, certificates)
    wall.days += 1
    assert [each.subject for each in certificates.clients.ending()] == ["CN=clients"]
    wall.days += 0.1
    assert certificates.clients.ending() == []


@pytest.mark.deep
@pytest.mark.parametrize("clients", ["people", "root"])
def test_a_node_does_not_count_as_a_client(organization, wall, clients):
    certificates = organization.node("n1", names=NODE_NAMES, clients=clients)
    wall.days = 364
    connect(organization, certificates, "n1")
    assert warnings(certificates, wall) == []


@pytest.mark.deep
def test_the_number_of_remembered_clients_is_bounded(organization, wall, monkeypatch):
    monkeypatch.setattr(expiry, "REMEMBERED_MAX", 2)
    certificates = organization.node("n1", clients="people")
    wall.days = 29
    for name in "abc":
        organization.issue(name, "clients", name)
        connect(organization, certificates, name)
    assert len(certificates.clients.ending()) == 2


def test_the_client_port_observes_certificates(organization, wall):
    organization.issue("shop", "clients", "shop.example.com", days=100)
    certificates: Certificates = organization.node("n1", clients="people")
    wall.days = 99
    assert grpc_status(certificates, organization.client("shop")) == 0
    assert [each.subject for each in certificates.clients.ending()] == ["CN=shop"]
