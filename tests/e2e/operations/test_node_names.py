"""Real nodes whose `tls.ca` is an organization's root CA, which also signs the certificates of other services."""

import asyncio
import json
import subprocess
from pathlib import Path

import pytest

from ostraka._transport import TransportError
from ostraka._transport.grpc import GrpcTransport
from ostraka._transport.statuses import original_status
from ostraka.errors import Status
from tests.e2e.commands import OSTRAKA, run
from tests.e2e.harness import HOST, Cluster, configured, until
from tests.e2e.manual import block_with
from tests.server.base.tls.organization import NODE_NAMES, Organization

pytestmark = [pytest.mark.e2e, pytest.mark.long]

NAMES = f"node_names = {json.dumps(NODE_NAMES)}\n"


@pytest.fixture
def organization(tmp_path: Path) -> Organization:
    created = Organization(tmp_path)
    created.crt("ca").write_bytes(created.crt("root").read_bytes())
    return created


def ostraka(
    cluster: Cluster, organization: Organization, line: str, user: str = "shop"
) -> subprocess.CompletedProcess[str]:
    tls = f"--ca={cluster.ca}", f"--cert={organization.crt(user)}", f"--key={organization.key(user)}"
    return run(OSTRAKA, f"--endpoints={cluster['n1'].endpoint}", *tls, "--timeout=60", *line.split())


def test_another_service_can_neither_join_nor_use_the_client_ports(organization: Organization, tmp_path: Path) -> None:
    settings = f'{NAMES}client_ca = "{organization.crt("clients")}"\n{block_with("nodes", "admit =")}'
    with configured(tmp_path / "cluster", size=1, settings=settings, certs=tmp_path, etcd=True) as cluster:
        node = cluster["n1"]
        cluster.start()
        assert ostraka(cluster, organization, "init").stdout.endswith("of the nodes n1\n")
        assert not json.loads(ostraka(cluster, organization, "init --json").stdout)["changed"]

        stranger = cluster.prepare_join("mail", node)
        stranger.node.config_file.write_text(stranger.node.config_file.read_text().replace(NAMES, ""))
        stranger.start()
        cluster.join("n2", node)

        async def has_decided() -> bool:
            return "is in tls.node_names" in node.log_text() and "admitted to the cluster" in cluster["n2"].log_text()

        asyncio.run(until(has_decided, "n1 rejects the other service, and admits n2"))
        assert "mail" not in ostraka(cluster, organization, "node list").stdout
        assert "not from a CA for clients" in ostraka(cluster, organization, "get key", user="mail").stderr

        async def call_etcd() -> None:
            transport = GrpcTransport(tls=organization.client("mail"))
            try:
                await transport.unary(f"{HOST}:{node.node.etcd_ports[0]}", "/grpc.health.v1.Health/Check", b"", 60.0)
            finally:
                await transport.close()

        with pytest.raises(TransportError) as failed:
            asyncio.run(call_etcd())
        # The SDK's transport takes any status without an ErrorDetail, such as etcd's, for that of a proxy.
        assert original_status(failed.value.error) == Status.UNAUTHENTICATED
        assert "client certificate rejected" in node.log_text()
