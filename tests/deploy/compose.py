"""The services of deploy/compose.yaml, and the containers that docker-compose would create for them."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from tests.deploy.container import Container, Mount
from tests.deploy.hosts import Host
from tests.deploy.image import Image
from tests.e2e.commands import output
from tests.e2e.harness import tool
from tests.repo.sources import ROOT

FILE = ROOT / "deploy" / "compose.yaml"


class Project:
    """The services by name, and their volumes as directories."""

    def __init__(self, image: Image, directory: Path, hosts: Mapping[str, Host]) -> None:
        self.services: dict[str, dict[str, Any]] = read()["services"]
        self._image = image
        self._directory = directory
        self._hosts = hosts

    def container(self, name: str) -> Container:
        """Return the container of a service. Its volumes are created if they do not exist yet."""
        service = self.services[name]
        assert service["read_only"]
        assert service["cap_drop"] == ["ALL"]
        mounts = [Mount(target) for target in service.get("tmpfs", ())]
        mounts += [self._mount(text) for text in service["volumes"]]
        return self._image.container(service.get("environment"), mounts, self._hosts[name])

    def command(self, name: str) -> list[str]:
        """Return the command that a service runs."""
        service = self.services[name]
        if "entrypoint" in service:  # Overriding the entrypoint discards the image's command.
            return [*service["entrypoint"], *service.get("command", ())]
        return [*self._image.entrypoint, *service.get("command", self._image.command)]

    def _mount(self, text: str) -> Mount:
        """Parse `VOLUME:TARGET[:MODE]` or `/PATH:TARGET[:MODE]`."""
        source, target, mode = (*text.split(":"), "rw")[:3]
        if source.startswith("/"):
            return Mount(target, Path(source), writable=mode == "rw")
        directory = self._directory / source
        if not directory.exists():
            self._image.new_volume(directory, target)
        return Mount(target, directory, writable=mode == "rw")


def read() -> dict[str, Any]:
    """Return the file with aliases and relative paths resolved. Raises AssertionError if docker-compose rejects it."""
    document: dict[str, Any] = yaml.safe_load(output(tool("docker-compose"), "--file", str(FILE), "config"))
    return document
