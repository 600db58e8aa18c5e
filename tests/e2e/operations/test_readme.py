"""The code blocks of the READMEs and of docs/ run as written, against the cluster that `make run` starts.

The guide to the etcd API starts its own cluster with its first block, and runs after the others.

Each block runs in a new process, with these conventions:

- A block that follows a `<!-- setup -->` line is prepended to the later blocks of its page in the same language.
- An `output` block lists lines that the preceding block must print, in that order. `...` matches any text in a line.
- A `py` block is only parsed. It is Python that needs other packages or hosts.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from tests.e2e.foreground import in_foreground, make_run
from tests.e2e.harness import tool
from tests.e2e.member import environment
from tests.e2e.scenarios.clean_clone import install
from tests.e2e.tools.network import private_network
from tests.repo.sources import ROOT, name

pytestmark = pytest.mark.first

# The README's first block is not executed like the others: the test starts `make run`, and `make test` starts the test.
BEGIN = ["make run", "make test"]
_READ_SETTINGS = """
import sys, tomllib
from pathlib import Path
from ostraka_server.config import Config
text = sys.stdin.read()
required = {"cluster": "c", "node": "n1", "data_dir": "d", "members": "n1=127.0.0.1:7501/127.0.0.1:7401"}
Path("node.toml").write_text(text)
missing = {key: value for key, value in required.items() if key not in tomllib.loads(text)}
Config.from_sources(Path("node.toml"), {}, missing)
"""
"""Validates a TOML block as a node's configuration, adding the required settings that the block omits."""
INTERPRETER = {
    "sh": ["bash", "-euo", "pipefail", "-s"],
    "python": [".venv/bin/python", "-"],
    "py": [".venv/bin/python", "-m", "ast"],
    "toml": [".venv/bin/python", "-c", _READ_SETTINGS],
    "json": [".venv/bin/python", "-m", "json.tool"],
}
NOT_EXECUTED = ("text", "mermaid", "promql", "sql", "nginx", "haproxy")
"""Languages whose blocks are not programs. test_monitoring.py runs the PromQL queries, test_backup.py runs the
SQL queries, test_haproxy.py runs HAProxy, and tests/upgrade/test_transport.py runs nginx with a similar
configuration."""
SECONDS_MAX = 120
INSTALL_SECONDS_MAX = 480
"""An example that installs packages also waits for the package registry."""
INSTALLS = "pip install"
"""A block that contains this text runs outside the private network, because it downloads packages."""
KILLS_A_NODE = "getting-started.md"
"""This page runs last, because other pages have commands that need every node."""
README = ROOT / "README.md"
ETCD_GUIDES = sorted((ROOT / "docs").glob("etcd*.md"))
NEEDS_PYTEST = "import pytest"
"""A block that contains this text is a test module of a user. tests/testing/test_plugin.py runs it with pytest."""
_BLOCK = re.compile(r"^(<!-- setup -->\n)?```(\w*)\n(.*?)^```$", flags=re.DOTALL | re.MULTILINE)


@dataclass(frozen=True)
class Example:
    """A code block with its setup, and the output that the document shows for it."""

    language: str
    code: str
    output: str = ""


def examples(markdown: str) -> list[Example]:
    """The executable blocks of a document, in order."""
    found: list[Example] = []
    setup: dict[str, str] = {}
    for is_setup, language, text in _BLOCK.findall(markdown):
        if language == "output":
            found[-1] = replace(found[-1], output=text)
        elif language not in NOT_EXECUTED and NEEDS_PYTEST not in text:
            found.append(Example(language, setup.get(language, "") + text))
            if is_setup:
                setup[language] = found[-1].code
    return found


def has_lines(printed: str, expected: str) -> bool:
    """Whether `printed` contains the lines of `expected` in order. It may contain other lines too."""
    remaining = iter(printed.splitlines())
    patterns = (".+".join(map(re.escape, line.split("..."))) for line in expected.splitlines())
    return all(any(re.fullmatch(pattern, line) for line in remaining) for pattern in patterns)


def _checkout(directory: Path) -> Path:
    """Link the repository's sources into `directory`, so that the examples write nothing into the repository."""
    directory.mkdir()
    for entry in ROOT.iterdir():
        if entry.name not in (".git", ".venv", "build", "data"):
            (directory / entry.name).symlink_to(entry)
    return directory


def test_setup_and_output_blocks_are_attached_to_their_examples() -> None:
    markdown = "<!-- setup -->\n```sh\na\n```\n```python\nb\n```\n```sh\nc\n```\n```output\nd\n```\n```text\ne\n```\n"
    assert examples(markdown) == [Example("sh", "a\n"), Example("python", "b\n"), Example("sh", "a\nc\n", "d\n")]


@pytest.mark.parametrize(
    ("expected", "matches"),
    [("revision ...\nhello", True), ("hello", True), ("hello\nrevision ...", False), ("hell", False), ("h.llo", False)],
)
def test_output_is_compared_by_whole_lines_in_order(expected: str, matches: bool) -> None:
    assert has_lines("revision 7\nhello\n", expected) == matches


def test_the_readme_begins_with_the_two_commands() -> None:
    first = examples(README.read_text())[0]
    assert (first.language, [line.partition("#")[0].strip() for line in first.code.splitlines()]) == ("sh", BEGIN)
    assert _pages()


def _examples_of(page: Path) -> list[Example]:
    found = examples(page.read_text())
    return found[1:] if page == README else found


def _pages() -> list[Path]:
    """Return the pages that have examples for the cluster of `make run`, in the order in which they must run."""
    guides = sorted(
        {*(ROOT / "docs").glob("*.md")} - {*ETCD_GUIDES}, key=lambda page: (page.name == KILLS_A_NODE, page)
    )
    return [page for page in (README, ROOT / "client" / "README.md", *guides) if _examples_of(page)]


@pytest.fixture(scope="module")
def checkout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = _checkout(tmp_path_factory.mktemp("manual") / "checkout")
    install(directory, environment())  # Only what `make run` installs: an example must not need a test dependency.
    for program in ("grpcurl", "etcdctl", "etcd"):  # The guides ask the reader to install these.
        (directory / ".venv" / "bin" / program).symlink_to(tool(program))
    return directory


@pytest.mark.e2e
@pytest.mark.long
class TestWithMakeRun:
    @pytest.fixture(scope="class")
    @staticmethod
    def within(checkout: Path) -> Iterator[list[str]]:
        """Start `make run` in a private network, and return the prefix of a command that runs in that network."""
        with private_network() as prefix, make_run(checkout, prefix, environment()):
            yield prefix
        shutil.rmtree(checkout / "data")

    @pytest.mark.parametrize("page", _pages(), ids=name)
    def test_every_block_runs_as_written(self, page: Path, checkout: Path, within: list[str]) -> None:
        for example in _examples_of(page):
            _run(example, checkout, within)


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.parametrize("guide", ETCD_GUIDES, ids=name)
def test_every_block_of_an_etcd_guide_runs_as_written(guide: Path, checkout: Path) -> None:
    start, *others = examples(guide.read_text())
    shutil.rmtree(checkout / "data", ignore_errors=True)
    with (
        private_network() as within,
        in_foreground([*within, *shlex.split(start.code)], checkout, _activated(checkout)),
    ):
        try:
            for example in others:
                _run(example, checkout, within)
        finally:
            if (pid_file := checkout / "old-etcd.pid").exists():  # The guide has not stopped its etcd.
                os.kill(int(pid_file.read_text()), signal.SIGKILL)


def _activated(checkout: Path) -> dict[str, str]:
    """Return the environment of a reader who has activated the virtual environment that contains Ostraka."""
    variables = environment()
    return {**variables, "PATH": f"{checkout / '.venv' / 'bin'}{os.pathsep}{variables['PATH']}"}


def _run(example: Example, checkout: Path, within: list[str]) -> None:
    result = subprocess.run(
        [*([] if INSTALLS in example.code else within), *INTERPRETER[example.language]],
        cwd=checkout,
        env=_activated(checkout),
        input=example.code,
        capture_output=True,
        text=True,
        timeout=INSTALL_SECONDS_MAX if INSTALLS in example.code else SECONDS_MAX,
    )
    report = f"{example.code}\n{result.stdout}{result.stderr}"
    assert result.returncode == 0, report
    assert has_lines(result.stdout, example.output), f"{report}\nexpected:\n{example.output}"
