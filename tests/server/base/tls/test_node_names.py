"""`tls.node_names` on every port, and intermediate CAs as trust anchors."""

import asyncio
import ssl
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from ostraka._transport.tls import CertificateError, client_contexts
from ostraka._util.clock import BootClock
from ostraka.errors import Status
from ostraka_server.base.config import Address, Config, ConfigError
from ostraka_server.base.tls.certificates import Certificates, shared_ca_problem
from ostraka_server.base.tls.node_names import NameCheck
from ostraka_server.base.tls.pem import cas_in
from ostraka_server.routing.peers.sockets import TcpSockets
from tests.certificates import create_certs
from tests.server.base.tls.handshakes import Contexts, grpc_status, handshake
from tests.server.base.tls.organization import NODE_NAMES, Organization


@pytest.fixture
def organization(tmp_path: Path) -> Organization:
    return Organization(tmp_path)


@pytest.mark.deep
@pytest.mark.parametrize("ca", ["root", "nodes"])
def test_both_ends_of_a_replica_connection_need_an_allowed_name(organization: Organization, ca: str) -> None:
    one, other = (organization.node(name, ca, NODE_NAMES) for name in ("n1", "n2"))
    stranger = organization.node("mail", ca)
    handshake(one.replicas, other.to_replicas.get())
    handshake(organization.node("n1", ca).replicas, stranger.to_replicas.get())
    for server, client in (one, stranger), (stranger, one):
        with pytest.raises(ssl.SSLCertVerificationError, match=r"'mail.example.com'\] is in tls.node_names"):
            handshake(server.replicas, client.to_replicas.get())


@pytest.mark.deep
@pytest.mark.parametrize("library", ["asyncio", "uvloop"])
def test_the_event_loop_applies_the_check(organization: Organization, library: str) -> None:
    async def connect() -> None:
        stranger = TcpSockets(BootClock(), organization.node("mail"))
        listener = await stranger.listen(asyncio.Protocol, Address("127.0.0.1", 0))
        try:
            node = TcpSockets(BootClock(), organization.node("n1", names=NODE_NAMES))
            await node.connect(asyncio.Protocol, listener.address)
        finally:
            listener.close()

    with pytest.raises(ssl.SSLCertVerificationError, match="node_names"):
        __import__(library).run(connect())


@pytest.mark.deep
@pytest.mark.parametrize("port", [lambda node: node.http, Certificates.for_clients])
@pytest.mark.parametrize("clients", ["clients", "people"])
def test_http_ports_accept_only_clients_and_nodes(
    organization: Organization, port: Callable[[Certificates], Contexts], clients: str
) -> None:
    server = port(organization.node("n1", names=NODE_NAMES, clients=clients))
    for name in ("n2", "shop"):
        client = client_contexts(organization.client(name)).get()
        handshake(server, client, handshake(server, client).session)
    with pytest.raises(ssl.SSLCertVerificationError, match="not from a CA for clients"):
        handshake(server, client_contexts(organization.client("mail")).get())


@pytest.mark.scaled
@pytest.mark.parametrize(
    ("clients", "name", "status"),
    [
        ("people", "shop", 0),
        ("people", "n2", 0),
        ("people", "mail", Status.UNAUTHENTICATED),
        ("root", "mail", 0),
        ("", "mail", 0),
    ],
)
def test_grpc_ports_accept_only_clients_and_nodes(
    organization: Organization, clients: str, name: str, status: int
) -> None:
    assert grpc_status(organization.node("n1", names=NODE_NAMES, clients=clients), organization.client(name)) == status


def test_appending_a_client_certificate_does_not_make_a_stranger_a_client(organization: Organization) -> None:
    organization.issue("nodes", "shop")  # The key of a client is not that of a CA.
    organization.issue("forged", "nodes", "mail.example.com")
    check = NameCheck(NODE_NAMES, cas_in(organization.crt("clients").read_bytes()))
    assert check(organization.crt("shop").read_bytes()) == ""
    assert check(organization.crt("mail").read_bytes() + organization.crt("shop").read_bytes())
    assert check(organization.crt("forged").read_bytes())
    assert check(b"")


@pytest.mark.parametrize(
    ("pattern", "is_allowed"),
    [
        ("n1", True),
        ("n*", True),
        ("N1.db.Example.com", True),
        ("*.db.example.com", True),
        ("*.example.com", False),
        ("n1.db.example", False),
        ("n1.db.example.c.m", False),
        ("n", False),
    ],
)
def test_a_pattern_matches_a_whole_name(organization: Organization, pattern: str, is_allowed: bool) -> None:
    assert (NameCheck(["other", pattern])(organization.crt("n1").read_bytes()) == "") is is_allowed


def test_a_node_does_not_start_with_a_name_that_it_would_reject(organization: Organization) -> None:
    with pytest.raises(CertificateError, match=r"the other nodes would reject .*mail.crt"):
        organization.node("mail", names=NODE_NAMES)


@pytest.mark.parametrize(("value", "problem"), [("n1, *", "does not restrict"), ("n1", "TLS settings are incomplete")])
def test_a_setting_that_would_have_no_effect_is_rejected(value: str, problem: str) -> None:
    flags = {"cluster": "c", "node": "n1", "data_dir": "data", "join": "db1", "tls.node_names": value}
    with pytest.raises(ConfigError, match=problem):
        Config.from_sources(None, {}, flags)


def test_ostraka_certs_gives_the_shared_name_only_to_nodes(tmp_path: Path) -> None:
    certs, check = create_certs(tmp_path, "n1", clients=("shop",)), NameCheck(["node.ostraka.internal"])
    assert check((certs / "n1.crt").read_bytes()) == ""
    assert check((certs / "shop.crt").read_bytes())


@pytest.mark.deep
def test_every_port_accepts_an_intermediate_ca_as_its_trust_anchor(organization: Organization) -> None:
    node = organization.node("n1", "nodes", clients="clients")
    for name in ("n2", "shop"):
        client = organization.client(name, "nodes")
        assert grpc_status(node, client) == 0
        for server in (node.http, node.for_clients()):
            handshake(server, client_contexts(client).get())
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(node.replicas, client_contexts(organization.client("shop")).get())


@pytest.mark.parametrize(
    ("node", "ca", "names", "clients", "is_shared"),
    [
        ("n1", "nodes", (), "clients", False),
        ("n1", "root", (), "people", True),
        ("shop", "root", (), "clients", True),  # Only the node's own chain links that CA to the root.
        ("n1", "root", NODE_NAMES, "root", False),
    ],
)
def test_a_ca_may_be_shared_with_clients_only_if_the_names_are_restricted(
    organization: Organization, node: str, ca: str, names: tuple[str, ...], clients: str, is_shared: bool
) -> None:
    assert bool(shared_ca_problem(organization.settings(node, ca, names, clients))) is is_shared


def test_the_expiry_includes_an_intermediate_ca_that_is_only_in_the_ca_file(organization: Organization) -> None:
    organization.issue("nodes", "root", days=3)
    organization.issue("n1", "nodes", "n1.db.example.com")
    file = organization.crt("n1")
    file.write_bytes(file.read_bytes().removesuffix(organization.crt("nodes").read_bytes()))
    assert organization.node("n1", "nodes").expiry() < (datetime.now(UTC) + timedelta(days=4)).timestamp()
