"""Runs `make run` and the commands that it prints, in a fresh clone with an empty environment."""

import os
import re
import subprocess
from collections.abc import Mapping
from pathlib import Path
from time import perf_counter

from tests.e2e.foreground import make_run
from tests.e2e.tools.network import private_network
from tests.repo.sources import ROOT

EXAMPLES = 3
SECONDS_MAX = 1800


def install(clone: Path, environment: Mapping[str, str]) -> None:
    """Run the installation step of `make run`, which is the only step that needs network access."""
    subprocess.run(["make", ".venv/.run"], cwd=clone, env=environment, check=True, timeout=SECONDS_MAX)


def clean_clone(directory: Path) -> dict[str, object]:
    """Return figures, or raise AssertionError if a step fails. This needs the machine's package index."""
    directory.mkdir()
    clone = directory / "ostraka"
    subprocess.run(["git", "clone", "--quiet", "--no-hardlinks", ROOT, clone], check=True)
    environment = {"PATH": _path_without(ROOT / ".venv"), "HOME": str(directory)}
    began = perf_counter()
    install(clone, environment)
    installed_seconds = perf_counter() - began
    with private_network() as within, make_run(clone, within, environment) as printed:
        examples = re.findall(r"^  (\S*ostraka .*)$", printed, flags=re.MULTILINE)
        assert len(examples) == EXAMPLES, printed
        outputs = [_shell(example, clone, within, environment) for example in examples]
    assert "hello" in outputs[1], "`get greeting` must return the value of `put greeting`"
    return {"examples": len(examples), "install s": round(installed_seconds)}


def _shell(command: str, directory: Path, within: list[str], environment: dict[str, str]) -> str:
    result = subprocess.run(
        [*within, "sh", "-c", command], cwd=directory, env=environment, capture_output=True, text=True, timeout=60
    )
    assert result.returncode == 0, f"{command}\n{result.stdout}{result.stderr}"
    return result.stdout


def _path_without(directory: Path) -> str:
    """Return PATH without the entries inside `directory`, such as the active virtual environment."""
    entries = os.environ["PATH"].split(os.pathsep)
    return os.pathsep.join(entry for entry in entries if not Path(entry).is_relative_to(directory))
