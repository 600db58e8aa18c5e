"""Builds the project's packages, and installs them into environments that have only their dependencies."""

import hashlib
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.e2e.commands import output
from tests.repo.sources import ROOT

PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")
ISOLATED = ("env", "--unset=PYTHONPATH", "--unset=MYPYPATH")
"""The prefix of a command that must import the installed packages, and not the project's sources."""
LOCKED = ROOT / "requirements" / "dev.txt"
"""The constraints that pin installed packages to the versions and hashes that the other tests use."""


def tracked(*folders: str) -> set[str]:
    """Return the files that git tracks in these folders, relative to the repository's root."""
    return set(output("git", "-C", str(ROOT), "ls-files", "-z", "--", *folders).split("\0")) - {""}


def export(directory: Path) -> Path:
    """Copy the files that git tracks into `directory`."""
    for name in tracked():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, directory / name)
    return directory


@dataclass(frozen=True)
class Built:
    """The built distributions."""

    wheel: Path
    sdist: Path


def build(project: Path, directory: Path) -> Built:
    """Build the wheel and the sdist of an exported project."""
    output("env", "-C", str(project), sys.executable, "-m", "hatchling", "build", "-d", str(directory))
    return Built(next(directory.glob("*.whl")), next(directory.glob("*.tar.gz")))


def wheel_of(sdist: Path, directory: Path) -> Path:
    """Build a wheel from the sdist, as pip does for a user who has only the sdist."""
    output(*PIP, "wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", str(directory), str(sdist))
    return next(directory.glob("*.whl"))


class Environment:
    """A virtual environment with the wheel in it."""

    def __init__(self, directory: Path, wheel: Path, extras: str = "", *others: str) -> None:
        """Create the environment. `extras` is the suffix of the requirement, such as "[cli]".

        `others` are further packages to install.
        """
        # The environment gets no pip of its own, because installing it would take longer than all other packages.
        output(sys.executable, "-m", "venv", "--without-pip", str(directory))
        self._python = directory / "bin" / "python"
        digest = hashlib.sha256(wheel.read_bytes()).hexdigest()
        wanted = f"ostraka{extras} @ {wheel.as_uri()}#sha256={digest}"
        self._pip("install", "--no-compile", "--constraint", str(LOCKED), wanted, *others)

    def command(self, name: str) -> list[str]:
        """Return the prefix of a command that runs one of the environment's programs."""
        return [*ISOLATED, str(self._python.with_name(name))]

    def mypy(self) -> list[str]:
        """Return the prefix of a command that type-checks programs against the environment in strict mode."""
        options = ("--strict", "--no-incremental", "--config-file=", f"--python-executable={self._python}")
        return [*ISOLATED, sys.executable, "-m", "mypy", *options]

    def distributions(self) -> set[str]:
        """Return the names of all installed distributions."""
        listed = self._pip("list", "--format=freeze")
        return {line.partition("==")[0].lower().replace("_", "-") for line in listed.splitlines()}

    def _pip(self, *arguments: str) -> str:
        return output(*ISOLATED, *PIP, "--python", str(self._python), *arguments)
