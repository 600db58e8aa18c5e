"""Builds an image from its Dockerfile without a container engine.

This machine's files and Python stand in for the base image.
"""

import json
import os
import re
import shutil
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.deploy.container import Container, Mount
from tests.deploy.hosts import Host
from tests.e2e.member import WHEELS, offline_pip
from tests.e2e.tools.packages import tracked
from tests.repo.sources import ROOT

DOCKERFILE = ROOT / "deploy" / "container" / "Dockerfile"
PATH = f"{sys.base_prefix}/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass(slots=True)
class Image:
    """The files that a build stage adds, and the settings with which its containers start."""

    layer: Path
    environment: dict[str, str] = field(default_factory=lambda: {"PATH": PATH})
    directory: str = "/"
    user: str = "0:0"
    entrypoint: list[str] = field(default_factory=list)
    command: list[str] = field(default_factory=list)
    healthcheck: list[str] = field(default_factory=list)
    volumes: list[str] = field(default_factory=list)

    def container(
        self, environment: Mapping[str, str] | None = None, mounts: Sequence[Mount] = (), host: Host | None = None
    ) -> Container:
        """Return a container with a read-only root file system and no capabilities."""
        return Container(self.layer, {**self.environment, **(environment or {})}, self.user, mounts, host)

    def new_volume(self, directory: Path, target: str) -> Path:
        """Create a named volume for `target`. As with Docker, its owner, mode and content come from the image."""
        shutil.copytree(self.layer / target.lstrip("/"), directory)
        found = (self.layer / target.lstrip("/")).stat()
        os.chown(directory, found.st_uid, found.st_gid)
        return directory


def built(directory: Path) -> Image:
    """Build the Dockerfile, and return its last stage."""
    stages: dict[str, Image] = {}
    image = Image(directory)
    for number, (instruction, rest) in enumerate(instructions(DOCKERFILE.read_text())):
        match instruction:
            case "ARG":  # The argument is the Python version, and this machine's Python is used instead.
                continue
            case "FROM":
                image = Image(directory / f"stage{number}")
                image.layer.mkdir(parents=True)
                image.layer.chmod(0o755)
                stages[rest.partition(" AS ")[2]] = image
            case "COPY":
                _copy(image, stages, rest.split())
            case "RUN":
                installer(image.layer, image.environment).output("sh", "-euc", f"cd {image.directory}; {rest}")
            case _:
                _configure(image, instruction, rest)
    return image


def instructions(text: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the arguments of each instruction."""
    lines = "\n".join(line for line in text.splitlines() if not line.startswith("#"))
    for line in lines.replace("\\\n", " ").splitlines():
        if line.strip():
            name, _, rest = line.partition(" ")
            yield name, rest.strip()


def installer(layer: Path, environment: Mapping[str, str], *mounts: Mount) -> Container:
    """Return a container whose writes persist in `layer`, and in which pip finds the same packages as outside."""
    settings = {name: value for name, value in os.environ.items() if name.startswith("PIP_") or name == "HOME"}
    wheels = Mount("/tmp/wheels", WHEELS, writable=False)  # A mount point in /tmp does not become part of the layer.
    if offline := offline_pip(Path(wheels.target)):
        mounts += (wheels,)
    return Container(layer, {**settings, **offline, **environment}, mounts=mounts, builds=True)


def context() -> set[str]:
    """Return the files in the build context. The .dockerignore file excludes everything and then lists exceptions."""
    ignored = DOCKERFILE.with_name("Dockerfile.dockerignore").read_text().splitlines()
    assert "*" in ignored
    return tracked(*(line[1:] for line in ignored if line.startswith("!")))


def _copy(image: Image, stages: Mapping[str, Image], words: list[str]) -> None:
    """Execute `COPY [--from=STAGE] SOURCE... TARGET`."""
    *sources, target = [word for word in words if not word.startswith("--")]
    place = image.layer / os.path.join(image.directory, target).lstrip("/")
    if words[0].startswith("--from="):
        shutil.copytree(stages[words[0].partition("=")[2]].layer / sources[0].lstrip("/"), place, symlinks=True)
        return
    for source in sources:
        for name in _below(source, context()):
            inside = Path(name).relative_to(source)
            to = place / (inside if inside.parts else Path(source).name)
            if not inside.parts and not target.endswith("/"):
                to = place
            to.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, to)


def _below(source: str, names: Iterable[str]) -> list[str]:
    found = [name for name in names if name == source or name.startswith(f"{source}/")]
    assert found, f"{source} is not in the build context"
    return found


def _configure(image: Image, instruction: str, rest: str) -> None:
    match instruction:
        case "ENV":
            pairs = dict(re.findall(r"(\w+)=(\S+)", rest))
            image.environment |= {k: v.replace("$PATH", image.environment["PATH"]) for k, v in pairs.items()}
        case "WORKDIR":
            image.directory = rest
        case "USER":
            image.user = rest
        case "ENTRYPOINT":
            image.entrypoint = json.loads(rest)
        case "CMD":
            image.command = json.loads(rest)
        case "HEALTHCHECK":
            image.healthcheck = json.loads(rest.partition("CMD ")[2])
        case "VOLUME":
            image.volumes.append(rest)
        case "EXPOSE":
            pass
        case _:
            raise AssertionError(f"unsupported instruction: {instruction}")
