"""Runs a cluster in the foreground, as a new user does with `make run` or `ostraka dev`."""

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from time import perf_counter, sleep

from tests.e2e.harness import POLL_SECONDS
from tests.e2e.member import STOP_SECONDS_MAX
from tests.processes import in_background

START_SECONDS_MAX = 300.0
BANNER_ENDS = "Ctrl-C stops the cluster"


def make_run(directory: Path, within: Sequence[str], environment: Mapping[str, str]) -> AbstractContextManager[str]:
    """Run `make run`, as a user does after cloning the repository."""
    return in_foreground([*within, "make", "run"], directory, environment)


@contextmanager
def in_foreground(command: Sequence[str], directory: Path, environment: Mapping[str, str]) -> Iterator[str]:
    """Start a cluster in ./data, and yield its output once it is ready. It must then exit with 0 on SIGINT.

    Only `ostraka dev` gets the signal. A terminal would also send it to make, which would then die from the signal
    regardless of the command's exit code.
    """
    printed = directory / "printed.log"
    with in_background(command, printed, environment, directory) as process:
        yield _banner(process, printed)
        os.kill(_supervisor(directory), signal.SIGINT)
        assert process.wait(STOP_SECONDS_MAX) == 0, printed.read_text()


def _banner(process: subprocess.Popen[bytes], printed: Path) -> str:
    deadline = perf_counter() + START_SECONDS_MAX
    while BANNER_ENDS not in (text := printed.read_text()):
        assert process.poll() is None, f"the cluster's command exited with {process.returncode}:\n{text}"
        assert perf_counter() < deadline, f"the cluster is not ready after {START_SECONDS_MAX:.0f} s:\n{text}"
        sleep(POLL_SECONDS)
    return text


def endpoints(printed: str) -> str:
    """Return the comma-separated client addresses from a cluster's output."""
    ready = re.search(r"^ready: (.*)$", printed, re.MULTILINE)
    assert ready, printed
    return ready[1].replace(" ", "")


def _supervisor(directory: Path) -> int:
    document = json.loads((directory / "data" / "cluster.json").read_text())
    pid = document["supervisor_pid"]
    assert isinstance(pid, int)
    return pid
