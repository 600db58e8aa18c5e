"""The image contains the server, the command line and rclone, and nothing unnecessary."""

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


def test_the_image_has_the_command_line(image: Image) -> None:
    assert image.container().output(*image.entrypoint, "version").startswith("ostraka ")


def test_the_image_has_the_manual(image: Image) -> None:
    assert image.container().output(*image.entrypoint, "docs", "limits").startswith("# ")


def test_a_node_does_not_start_without_tls(image: Image) -> None:
    plain = dict.fromkeys(("OSTRAKA_TLS_CA", "OSTRAKA_TLS_CERT", "OSTRAKA_TLS_KEY", "OSTRAKA_TLS_CLIENT_CA"), "")
    result = image.container({**NODE, **plain}).run(*image.entrypoint, *image.command)
    assert result.returncode == 2
    assert "require_tls does not allow" in result.stderr


def test_a_node_reports_missing_certificates(image: Image, tmp_path: Path) -> None:
    volume = image.new_volume(tmp_path / "data", image.volumes[0])
    result = image.container(NODE, [Mount(image.volumes[0], volume)]).run(*image.entrypoint, *image.command)
    assert result.returncode == 1
    assert "/etc/ostraka/certs/" in result.stderr


def test_a_container_without_a_node_is_not_healthy(image: Image) -> None:
    result = image.container(NODE).run(*image.healthcheck)
    assert result.returncode == 1
    assert (
        "the node does not respond: [Errno 2] No such file or directory: '/etc/ostraka/certs/ca.crt'" in result.stderr
    )


def test_the_image_has_no_build_tools(image: Image) -> None:
    packages = (image.layer / "opt" / "ostraka" / "lib").glob("python*/site-packages/*.dist-info")
    names = {path.name.partition("-")[0] for path in packages}
    assert {"ostraka", "grpcio", "click"} <= names
    assert names.isdisjoint({"pip", "setuptools", "hatchling", "pytest"})
