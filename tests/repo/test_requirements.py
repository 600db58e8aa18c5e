"""Dependencies are pinned by hash. No file names a package index, because each machine configures its own."""

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.repo import sources

RUN, DEV, DOCS = (sources.ROOT / "requirements" / name for name in ("run.txt", "dev.txt", "docs.txt"))
INSTALLER = sources.ROOT / "requirements" / "installer.txt"
SERVERS = sources.ROOT / "requirements" / "servers.txt"
FILES = [
    sources.ROOT / "pyproject.toml",
    *sorted((sources.ROOT / "requirements").iterdir()),
]


@pytest.mark.deep
def test_no_file_names_an_index() -> None:
    index = re.compile(r"\S*(?:://|index-url|find-links|trusted-host)\S*")
    sources.check_each(FILES, lambda path: index.findall(path.read_text()))


def _pins(locked: Path) -> set[str]:
    """The logical lines of a lock file."""
    lines = locked.read_text().replace("\\\n", " ").splitlines()
    return {line for line in lines if line.strip() and not line.lstrip().startswith("#")}


@pytest.mark.parametrize("locked", [RUN, DEV, DOCS, INSTALLER, SERVERS], ids=sources.name)
def test_every_pin_has_a_version_and_hashes(locked: Path) -> None:
    loose = [pin for pin in _pins(locked) if not re.match(r"[\w.-]+==\S+ .*--hash=sha256:[0-9a-f]{64}", pin)]
    assert loose == []


@pytest.mark.parametrize(("locked", "omitted"), [(RUN, {"celery", "limits"}), (DEV, set())], ids=["run", "dev"])
def test_every_dependency_is_pinned_except_that_a_cluster_needs_no_framework(locked: Path, omitted: set[str]) -> None:
    project = tomllib.loads((sources.ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"].values()
    wanted = {_name(text) for text in [*project["dependencies"], *(each for extra in extras for each in extra)]}
    assert wanted - {_name(pin) for pin in _pins(locked)} == omitted


def test_a_cluster_and_its_tests_have_the_same_packages() -> None:
    assert {_version(pin) for pin in _pins(RUN)} - {_version(pin) for pin in _pins(DEV)} == set()


def test_an_application_may_have_any_later_grpcio() -> None:
    """Stubs do not load with a grpcio that is older than their generator, and the test kit needs the server extra."""
    project = tomllib.loads((sources.ROOT / "pyproject.toml").read_text())["project"]
    wanted = map(Requirement, [*project["dependencies"], *project["optional-dependencies"]["server"]])
    assert {str(each.specifier) for each in wanted if each.name.startswith("grpcio")} == {">=1.86.1"}


def _version(pin: str) -> str:
    """Return a pin without its environment marker. The tests need some packages on more platforms than a node does."""
    return re.sub(r" ; .*?(?= +--hash)", "", pin)


def _name(requirement: str) -> str:
    match = re.match(r"[\w.-]+", requirement)
    assert match, requirement
    return match[0].lower()
