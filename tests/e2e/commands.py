"""Runs programs to completion while a test's cluster is running."""

import subprocess
import sys
from pathlib import Path

from tests.e2e.member import KILL_WITH_PARENT, environment

OSTRAKA = str(Path(sys.executable).with_name("ostraka"))
SECONDS_MAX = 300


def run(*command: str, stdin: str | None = None) -> subprocess.CompletedProcess[str]:
    """Run a command, and return its exit code and output. Raises subprocess.TimeoutExpired after five minutes."""
    return subprocess.run(
        [*KILL_WITH_PARENT, *command],
        env=environment(),
        input=stdin,
        stdin=subprocess.DEVNULL if stdin is None else None,
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
    )


def output(*command: str, stdin: str | None = None) -> str:
    """Run a command and return its standard output. Raises AssertionError with all of its output if it fails."""
    result = run(*command, stdin=stdin)
    assert result.returncode == 0, f"{command} exited with {result.returncode}:\n{result.stdout}{result.stderr}"
    return result.stdout
