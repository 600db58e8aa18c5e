"""deploy/compose.yaml starts a cluster with its own certificates, and Prometheus scrapes it."""

import asyncio
import os
import re
import shutil
from pathlib import Path

import pytest

from tests.deploy import compose
from tests.deploy.cluster import Node, serving
from tests.deploy.container import Container
from tests.deploy.hosts import network
from tests.deploy.image import Image
from tests.e2e.harness import tool, until

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.first]

NODES = ("n1", "n2", "n3")
SERVICES = ("certs", *NODES, "prometheus")
NOBODY = 65534
PROMETHEUS = ("--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus")
"""The default command of the Prometheus image, which the file does not override."""


def test_the_services_form_a_monitored_cluster_that_survives_a_lost_volume(image: Image, tmp_path: Path) -> None:
    with network(tmp_path, *([name] for name in SERVICES)) as hosts:
        project = compose.Project(image, tmp_path, dict(zip(SERVICES, hosts, strict=True)))
        project.container("certs").output(*project.command("certs"))
        nodes = [_node(project, name) for name in NODES]
        documented = re.findall(r"compose\.yaml exec n1 (.*)", (compose.FILE.parent / "README.md").read_text())
        with serving(nodes, project.container("n1"), "\n".join(documented)) as running:
            running.kill(nodes[1])
            shutil.rmtree(tmp_path / "n2")
            running.start(_node(project, "n2"))
            running.until_ready()
            project.container("n1").output(*image.healthcheck)
            _scrape(project, tmp_path)


def test_the_mounted_files_exist() -> None:
    """A container engine would create a directory in place of a missing file."""
    volumes = [volume for service in compose.read()["services"].values() for volume in service.get("volumes", ())]
    sources = [source for source in (volume.partition(":")[0] for volume in volumes) if source.startswith("/")]
    assert sources
    assert [source for source in sources if not Path(source).exists()] == []


def test_grafana_accepts_no_password_and_gives_visitors_read_access() -> None:
    """Disabling the login form alone leaves the default admin password usable through basic authentication."""
    variables = compose.read()["services"]["grafana"]["environment"]
    assert variables["GF_AUTH_BASIC_ENABLED"] == "false"
    assert variables["GF_AUTH_DISABLE_LOGIN_FORM"] == "true"
    assert variables["GF_AUTH_ANONYMOUS_ORG_ROLE"] == "Viewer"


def _node(project: compose.Project, name: str) -> Node:
    kind, *ready = project.services[name]["healthcheck"]["test"]
    assert kind == "CMD"
    container = project.container(name)
    return Node(container, project.command(name), container, ready)


def _scrape(project: compose.Project, directory: Path) -> None:
    """Run Prometheus until it has scraped every node. This machine's Prometheus replaces that of the image."""
    (directory / "prometheus").mkdir()
    os.chown(directory / "prometheus", NOBODY, NOBODY)
    service = project.container("prometheus")
    container = Container(
        directory / "no-layer", {"PATH": os.environ["PATH"]}, f"{NOBODY}:{NOBODY}", service.mounts, service.host
    )
    (directory / "no-layer").mkdir()

    async def has_scraped_all() -> bool:
        result = container.run(tool("promtool"), "query", "instant", "http://localhost:9090", "count(up == 1)")
        return f"=> {len(NODES)} @" in result.stdout

    with container.running(tool("prometheus"), *PROMETHEUS):
        asyncio.run(until(has_scraped_all, "Prometheus finds every node"))
