"""The image of deploy/container, shared by all tests that start containers."""

import fcntl
import json
import os
from dataclasses import asdict
from pathlib import Path

import pytest

from tests.deploy.image import Image, built


@pytest.fixture(scope="session")
def image(tmp_path_factory: pytest.TempPathFactory) -> Image:
    """The container image. The first pytest-xdist worker that needs it builds it."""
    if os.geteuid() != 0:
        pytest.skip("only root can start containers: run it as root")
    directory = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        directory = directory.parent
    description = directory / "image.json"
    with (directory / "image.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not description.exists():
            description.write_text(json.dumps(asdict(built(directory / "image")), default=str))
    found = json.loads(description.read_text())
    return Image(**{**found, "layer": Path(found["layer"])})
