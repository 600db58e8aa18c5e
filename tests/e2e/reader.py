"""Runs the code blocks of a page from top to bottom, as a reader does who has one Python interpreter and one shell.

- The `python` blocks of a page share one interpreter, and its `sh` blocks share one shell. Each block runs once.
- An `output` block lists lines that the preceding block must print, in that order. `...` matches any text in a line.
- A `py` block is only parsed. It is Python that needs other packages or hosts.

`python -m tests.e2e.reader PAGE...` runs pages on a new cluster, with the packages of the current environment.
"""

import ast
import json
import os
import re
import select
import signal
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from ostraka_server.base.config import Config
from tests.e2e.foreground import in_foreground
from tests.e2e.member import environment
from tests.e2e.tools.network import private_network
from tests.repo.sources import ROOT

# Both loops read the path of a block from standard input, run the block, and write a line to standard output.
# The blocks themselves have no input, and print to the file that the first argument names.
_SHELL_LOOP = """
exec 8<&0 9>&1 </dev/null >>"$1"
shift
while read -r -u 8 _block; do
  source "$_block" 8<&- 9>&-
  echo >&9
done
"""
_PYTHON_LOOP = """
def _run_blocks():  # A function keeps these imports out of the namespace of the blocks.
    import os, pathlib, sys

    requests = os.fdopen(os.dup(0), closefd=False)
    responses = os.dup(1)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(os.open(sys.argv.pop(), os.O_WRONLY | os.O_APPEND), 1)

    for line in requests:
        block = pathlib.Path(line.strip())
        exec(compile(block.read_text(), block, "exec"), globals())
        os.write(responses, os.linesep.encode())

_run_blocks()
"""
INTERPRETERS = {
    "sh": ["bash", "-euo", "pipefail", "-c", _SHELL_LOOP, "bash"],
    "python": [".venv/bin/python", "-u", "-c", _PYTHON_LOOP],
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
NEEDS_PYTEST = "import pytest"
"""A block that contains this text is a user's test module, which tests/client/testing/test_plugin.py runs."""
STARTS_THE_CLUSTER = ("make run", "ostraka dev --etcd")
"""A block that begins with one of these commands keeps running in another terminal, so the caller runs it."""
_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", flags=re.DOTALL | re.MULTILINE)


@dataclass(frozen=True)
class Example:
    """A code block, and the output that the document shows for it."""

    language: str
    code: str
    output: str = ""


def examples(markdown: str) -> list[Example]:
    """Return the executable blocks of a document, in order."""
    found: list[Example] = []
    for language, text in _BLOCK.findall(markdown):
        if language == "output":
            found[-1] = replace(found[-1], output=text)
        elif language not in NOT_EXECUTED and NEEDS_PYTEST not in text:
            found.append(Example(language, text))
    return found


def has_lines(printed: str, expected: str) -> bool:
    """Whether `printed` contains the lines of `expected` in order. It may contain other lines too."""
    remaining = iter(printed.splitlines())
    patterns = (".+".join(map(re.escape, line.split("..."))) for line in expected.splitlines())
    return all(any(re.fullmatch(pattern, line) for line in remaining) for pattern in patterns)


def linked_checkout(directory: Path) -> Path:
    """Link the repository's sources into `directory`, so that the examples write nothing into the repository."""
    directory.mkdir()
    for entry in ROOT.iterdir():
        if entry.name not in (".git", ".venv", "build", "data"):
            (directory / entry.name).symlink_to(entry)
    return directory


def activated(checkout: Path) -> dict[str, str]:
    """Return the environment of a reader who has activated the virtual environment that contains Ostraka."""
    variables = environment()
    return {**variables, "PATH": f"{checkout / '.venv' / 'bin'}{os.pathsep}{variables['PATH']}"}


def _check_settings(text: str) -> None:
    """Validate a TOML block as a node's configuration, adding the required settings that the block omits."""
    required = {"cluster": "c", "node": "n1", "data_dir": "d", "members": "n1=127.0.0.1:7501/127.0.0.1:7401"}
    required["require_tls"] = "false"  # The guides set up TLS in blocks of their own.
    missing = {key: value for key, value in required.items() if key not in tomllib.loads(text)}
    with TemporaryDirectory() as directory:
        file = Path(directory, "node.toml")
        file.write_text(text)
        Config.from_sources(file, {}, missing)


PARSERS: dict[str, Callable[[str], object]] = {"py": ast.parse, "json": json.loads, "toml": _check_settings}


@contextmanager
def _interpreter(command: Sequence[str], checkout: Path) -> Iterator[Callable[[Example], None]]:
    """Start an interpreter, and yield a function that runs one example in it. It must exit cleanly at the end."""
    with (
        TemporaryDirectory() as directory,
        open(f"{directory}/stdout", "w+", errors="replace") as stdout,
        open(f"{directory}/stderr", "w") as stderr,
        subprocess.Popen(
            [*command, stdout.name],
            cwd=checkout,
            env=activated(checkout),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=stderr,
            bufsize=0,
            start_new_session=True,
        ) as process,
    ):

        def run(example: Example) -> None:
            assert process.stdin and process.stdout
            block = Path(directory, f"block-{len(os.listdir(directory))}")
            block.write_text(example.code)
            process.stdin.write(f"{block}\n".encode())

            seconds = INSTALL_SECONDS_MAX if INSTALLS in example.code else SECONDS_MAX
            has_ended, _, _ = select.select([process.stdout], [], [], seconds)

            printed = stdout.read()
            report = f"{example.code}\n{printed}{Path(stderr.name).read_text()}"
            assert has_ended, f"the block has not ended after {seconds} s:\n{report}"
            assert process.stdout.readline(), f"the block has failed:\n{report}"
            assert has_lines(printed, example.output), f"the output differs:\n{report}\nexpected:\n{example.output}"

        try:
            yield run
            process.communicate(timeout=SECONDS_MAX)
            assert process.returncode == 0, Path(stderr.name).read_text()
        finally:
            with suppress(ProcessLookupError):  # A page that fails has not stopped its background processes.
                os.killpg(process.pid, signal.SIGKILL)


def follow(page: Iterable[Example], checkout: Path, within: Sequence[str] = ()) -> None:
    """Run the examples of one page in `checkout`. `within` is the prefix of a command in the cluster's network."""
    running: dict[tuple[str, ...], Callable[[Example], None]] = {}
    with ExitStack() as stack:
        for example in page:
            if example.language in PARSERS:
                PARSERS[example.language](example.code)
            elif not example.code.startswith(STARTS_THE_CLUSTER):
                command = (*(() if INSTALLS in example.code else within), *INTERPRETERS[example.language])
                if command not in running:
                    running[command] = stack.enter_context(_interpreter(command, checkout))
                running[command](example)


def main(pages: Sequence[str]) -> None:
    etcd = ["--etcd"] if any(Path(page).name.startswith("etcd") for page in pages) else []
    with TemporaryDirectory() as directory, private_network() as within:
        checkout = linked_checkout(Path(directory, "checkout"))
        (checkout / ".venv").symlink_to(sys.prefix)

        with in_foreground([*within, "ostraka", "dev", *etcd], checkout, activated(checkout)):
            for page in pages:
                follow(examples(Path(page).read_text()), checkout, within)
                print(f"{page}: passed", flush=True)  # noqa: T201


if __name__ == "__main__":
    main(sys.argv[1:])
