"""The documents are indexed, and every command, file and link that they mention exists."""

from __future__ import annotations

import re
import subprocess
import tomllib
from importlib.util import find_spec
from pathlib import Path

import pytest

from ostraka.cli.app import COMMANDS
from scripts import soak
from tests.repo import sources

DOCUMENTS = {
    sources.name(path): path.read_text()
    for path in (*sorted(sources.ROOT.glob("*.md")), *sorted((sources.ROOT / "docs").glob("*.md")))
}
"""The text of the top-level documents and of the manual, by path."""
INDEX = "docs/README.md"
# Only code blocks and code spans are searched for commands, because prose such as "make sure" is not a command.
CODE = "\n".join("\n".join(re.findall(r"```.*?```|`[^`\n]+`", text, flags=re.DOTALL)) for text in DOCUMENTS.values())
MAKEFILE = (sources.ROOT / "Makefile").read_text()
TARGETS = set(re.findall(r"^([a-z]+):", MAKEFILE, flags=re.MULTILINE))
UNFINISHED = re.compile("TO" + r"DO|FIX" + r"ME|\bX" + r"XX\b")
PACKAGES = [path for path in sorted((sources.ROOT / "server" / "ostraka_server").iterdir()) if path.is_dir()]


@pytest.mark.parametrize("target", sorted(set(re.findall(r"\bmake ([a-z]+)", CODE))))
def test_make_target_in_the_documents_exists(target: str) -> None:
    assert target in TARGETS


@pytest.mark.parametrize(
    "command",
    sorted(set(re.findall(r"(?:^|[/`]|\$ )ostraka (?:--endpoints \S+ )?([a-z][a-z-]*)", CODE, flags=re.MULTILINE))),
)
def test_ostraka_command_in_the_documents_exists(command: str) -> None:
    assert command in COMMANDS


@pytest.mark.parametrize("module", sorted(set(re.findall(r"python3? -m ((?:bench|scripts|tests)(?:\.\w+)+)", CODE))))
def test_module_that_the_documents_run_exists(module: str) -> None:
    assert find_spec(module) is not None


@pytest.mark.parametrize("part", sorted(set(" ".join(re.findall(r"PARTS=\"?([a-z -]+)", CODE)).split())))
def test_part_of_the_soak_in_the_documents_exists(part: str) -> None:
    assert part in {each.name for each in soak.PARTS}


def test_make_help_lists_every_target() -> None:
    listed = set(re.findall(r"^([a-z]+):.*## ", MAKEFILE, flags=re.MULTILINE))
    assert listed == TARGETS
    phony = re.search(r"^\.PHONY: (.*)$", MAKEFILE, flags=re.MULTILINE)
    assert phony and set(phony[1].split()) == TARGETS


@pytest.mark.parametrize(
    "package", [path for path in PACKAGES if path.name not in ("wire", "__pycache__")], ids=sources.name
)
def test_package_of_the_server_explains_its_design(package: Path) -> None:
    assert (package / "DESIGN.md").is_file()


@pytest.mark.parametrize("path", sources.python_files(*sources.ALL), ids=sources.name)
def test_nothing_is_left_for_later(path: Path) -> None:
    assert UNFINISHED.findall(path.read_text()) == []


def links() -> list[tuple[str, str]]:
    """Every link into the repository, with the document that contains it."""
    return [
        (name, link)
        for name, text in DOCUMENTS.items()
        for link in sorted(set(re.findall(r"\]\(([^)\s]+)\)", text)))
        if ":" not in link
    ]


def anchors(text: str) -> set[str]:
    """The anchors that GitHub generates for the headings in `text`."""
    headings = re.findall(r"^#+ (.*)$", re.sub(r"```.*?```", "", text, flags=re.DOTALL), flags=re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize(("document", "link"), links())
def test_a_link_leads_somewhere(document: str, link: str) -> None:
    target, _, anchor = link.partition("#")
    path = (sources.ROOT / document).parent / target if target else sources.ROOT / document
    assert path.exists()
    assert not anchor or anchor in anchors(path.read_text())


def test_the_package_index_shows_a_text_without_links_into_the_repository() -> None:
    readme = tomllib.loads((sources.ROOT / "pyproject.toml").read_text())["project"]["readme"]
    links = re.findall(r"\]\(([^)\s]+)\)", (sources.ROOT / readme).read_text())
    assert [link for link in links if not link.startswith("https://")] == []


def linked_from(document: str) -> set[str]:
    """The files that `document` links to, as paths from the root of the repository."""
    folder = (sources.ROOT / document).parent
    return {sources.name((folder / link.partition("#")[0]).resolve()) for name, link in links() if name == document}


def test_the_index_lists_every_page() -> None:
    assert set(DOCUMENTS) - {"README.md", INDEX} - linked_from(INDEX) == set()


def test_the_readme_links_to_the_index() -> None:
    assert INDEX in linked_from("README.md")


def test_the_architecture_names_files_that_exist() -> None:
    tracked = subprocess.run(["git", "ls-files"], cwd=sources.ROOT, capture_output=True, text=True, check=True)
    files = tracked.stdout.splitlines()
    folders = {f"{parent}/" for file in files for parent in Path(file).parents}
    named = set(re.findall(r"`([\w./]+(?:/|\.\w+))`", DOCUMENTS["ARCHITECTURE.md"]))
    named = {name for name in named if "/" in name or name.endswith(".py")}
    assert named
    assert {name for name in named if not any(f"/{path}".endswith(f"/{name}") for path in (*files, *folders))} == set()
