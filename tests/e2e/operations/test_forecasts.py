"""A real node warns of its memory limit, of its CA, and of the certificate of the client that asks."""

import json
import subprocess

import pytest

from ostraka.testing._devcluster.ports import reserved
from tests.e2e.commands import OSTRAKA
from tests.server.base.tls.organization import Organization

pytestmark = [pytest.mark.e2e, pytest.mark.long]


@pytest.fixture
def ports():
    with reserved(2) as found:
        yield found


def test_health_shows_the_warnings_of_a_node_that_passes_the_check(tmp_path, ports):
    organization = Organization(tmp_path)
    organization.issue("root", "root", days=0.2)
    organization.issue("n1", "root", "n1")
    organization.issue("shop", "clients", "shop.example.com", days=0.2)
    client, replica = (f"127.0.0.1:{port}" for port in ports)
    serve = (
        f"serve --cluster shop --node n1 --data-dir n1 --members n1={replica}/{client} --listen-client {client} "
        f"--listen-replica {replica} --listen-http 127.0.0.1:0 --limits-memory-bytes 512MiB --tls-cert n1.crt "
        "--tls-key n1.key --tls-ca root.crt --tls-client-ca people.crt"
    )

    def ostraka(line):
        return subprocess.run([OSTRAKA, *line.split()], cwd=tmp_path, check=True, capture_output=True).stdout

    with subprocess.Popen([OSTRAKA, *serve.split()], cwd=tmp_path) as node:
        try:
            options = f"--endpoints {client} --ca root.crt --cert shop.crt --key shop.key"
            ostraka(f"{options} init --timeout 120")
            found = ostraka(f"{options} health --wait 2min --json")
            assert b"is valid" in ostraka(f"{serve} --check")
        finally:
            node.kill()

    starts = "The CA 'CN=root' in tls.ca", "n1 has 1 client whose certificate", "n1 is limited to 512 MiB"
    warnings = sorted(json.loads(found)["warnings"])
    assert len(warnings) == len(starts) and all(map(str.startswith, warnings, starts, strict=True)), warnings
