"""The image holds a node and its command line, and nothing that it can do without."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.deploy.container import Mount
from tests.deploy.image import Image

pytestmark = [pytest.mark.e2e, pytest.mark.long]

NODE = {
    "OSTRAKA_CLUSTER": "lone",
    "OSTRAKA_NODE": "n1",
    "OSTRAKA_MEMBERS": "n1=n1:7501/n1:7401",
    "OSTRAKA_ADVERTISE_CLIENT": "n1:7401",
    "OSTRAKA_ADVERTISE_REPLICA": "n1:7501",
    "OSTRAKA_ADVERTISE_HTTP": "n1:9401",
}


def test_it_has_the_command_line(image: Image) -> None:
    assert image.container().output(*image.entrypoint, "version").startswith("ostraka ")


def test_it_starts_no_node_in_plain_text(image: Image) -> None:
    plain = dict.fromkeys(("OSTRAKA_TLS_CA", "OSTRAKA_TLS_CERT", "OSTRAKA_TLS_KEY", "OSTRAKA_TLS_CLIENT_CA"), "")
    answer = image.container({**NODE, **plain}).run(*image.entrypoint, *image.command)
    assert answer.returncode == 2
    assert "require_tls does not allow" in answer.stderr


def test_a_node_without_certificates_says_so(image: Image, tmp_path: Path) -> None:
    volume = image.new_volume(tmp_path / "data", image.volumes[0])
    answer = image.container(NODE, [Mount(image.volumes[0], volume)]).run(*image.entrypoint, *image.command)
    assert answer.returncode == 4
    assert "/etc/ostraka/certs/" in answer.stderr


def test_a_container_without_a_node_is_not_healthy(image: Image) -> None:
    answer = image.container(NODE).run(*image.healthcheck)
    assert answer.returncode == 1
    assert "the node does not respond: cannot read /etc/ostraka/certs/ca.crt" in answer.stderr


def test_it_holds_no_tools_for_building(image: Image) -> None:
    packages = (image.layer / "opt" / "ostraka" / "lib").glob("python*/site-packages/*.dist-info")
    names = {path.name.partition("-")[0] for path in packages}
    assert {"ostraka", "grpcio", "click"} <= names
    assert names.isdisjoint({"pip", "setuptools", "hatchling", "pytest"})
