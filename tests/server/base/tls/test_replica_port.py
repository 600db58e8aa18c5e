"""Detects the configurations in which a peer that is not a node could use the replica port."""

from dataclasses import replace
from pathlib import Path

import pytest

from ostraka_server.base.config import Address
from ostraka_server.base.tls.optional import replica_port_problem
from tests.certificates import create_certs
from tests.rigs.node.base import CONFIG
from tests.server.base.tls.listeners import settings


@pytest.mark.deep
@pytest.mark.parametrize("setting", ["client_ca", "http_ca"])
@pytest.mark.parametrize(
    ("files", "is_shared"),
    [
        (["client-ca.crt"], False),
        (["ca.crt"], True),
        (["client-ca.crt", "ca.crt"], True),
        (["n1.crt"], True),  # The nodes' CA has signed it, like an intermediate CA.
    ],
)
def test_a_ca_for_clients_must_be_independent(tmp_path: Path, setting: str, files: list[str], is_shared: bool) -> None:
    certs, bundle = create_certs(tmp_path, "n1", clients=("shop",)), tmp_path / "bundle.crt"
    bundle.write_text("".join((certs / name).read_text() for name in files))
    problem = replica_port_problem(replace(CONFIG, tls=settings(certs, **{setting: bundle})))
    assert problem.startswith(f"a CA in tls.{setting} is also in tls.ca") if is_shared else problem == ""


def test_a_ca_file_that_cannot_be_read_is_not_assumed_to_be_safe(tmp_path: Path) -> None:
    tls = settings(create_certs(tmp_path, "n1"), client_ca=tmp_path / "missing.crt")
    assert "cannot check" in replica_port_problem(replace(CONFIG, tls=tls))


@pytest.mark.parametrize(("host", "is_safe"), [("127.0.0.1", True), ("::1", True), ("localhost", True), ("::", False)])
def test_without_tls_the_port_must_listen_on_a_loopback_address(host: str, is_safe: bool) -> None:
    config = replace(CONFIG, listen_replica=Address(host, 7501))
    assert (replica_port_problem(config) == "") is is_safe
