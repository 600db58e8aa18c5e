"""One node of a real cluster, as a process that a test can start, kill and stop."""

import os
import re
import signal
import ssl
import subprocess
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path

from ostraka.testing._devcluster.launcher import Launcher, log_tail
from ostraka.testing._devcluster.plan import Node
from ostraka.testing._devcluster.ports import HOST

WHEELS = Path(__file__).parents[2] / ".venv" / "wheels"
"""`make tools` downloads the pinned packages into this directory."""

STOP_SECONDS_MAX = 20.0
LOG_LINES = 15
TRACEBACK = re.compile(r"^.*(Traceback \(most recent call last\)|never retrieved)(.*\n){1,60}", re.MULTILINE)
"""Matches the first 60 lines of a traceback in a node's log."""
KILL_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL", "--")
"""A command prefix that makes the kernel kill a process when its parent exits for any reason.

It is for programs whose input, output or process group a test needs. Servers are started by a `Launcher`.
"""

segment_bytes: int | None = None
"""The size of a log segment, unless a test configures one. `tests/conftest.py` sets it, and `make soak` does not."""

type Wrapper = Callable[[Node], Sequence[str]]
"""Returns the prefix of a node's command: a program that executes the node, such as a tracer."""


def environment() -> dict[str, str]:
    """Return this process's environment without Ostraka's variables, so that each test sets its own.

    It also disables pip's bytecode compilation, so that Python compiles only the modules that are imported.
    """
    kept = {name: text for name, text in os.environ.items() if not name.startswith("OSTRAKA_")}
    return {**kept, **offline_pip(), "PIP_COMPILE": "0"}  # pip takes PIP_NO_COMPILE=1 as a request to compile.


def offline_pip(wheels: Path = WHEELS) -> dict[str, str]:
    """Return the variables that make pip install only from `WHEELS`, which it sees at the path `wheels`.

    There are none before `make tools` has run, so pip then uses its package index.
    """
    return {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": wheels.as_uri()} if WHEELS.is_dir() else {}


class Member:
    """A node's configuration, and its process if it has been started."""

    def __init__(self, node: Node, wrapper: Wrapper, launcher: Launcher) -> None:
        self.node = node
        self.name = node.name
        self.endpoint = node.endpoint
        self.may_log_tracebacks = False
        """Whether tracebacks are expected. A wrapper sets it, because it may inject faults or run another release."""
        self._wrapper = wrapper
        self._launcher = launcher
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        """The process ID. The node must have been started."""
        return self._started().pid

    @property
    def peak_mib(self) -> int:
        """The peak resident memory of the process."""
        status = Path(f"/proc/{self.pid}/status").read_text()
        (peak_kib,) = re.findall(r"^VmHWM:\s*(\d+)", status, re.MULTILINE)
        return int(peak_kib) >> 10

    @property
    def is_running(self) -> bool:
        """Whether the process is running."""
        return self._process is not None and self._process.poll() is None

    @property
    def has_exited(self) -> bool:
        """Whether the process has exited and `wait` has not been called yet."""
        return self._process is not None and self._process.poll() is not None

    def start(self) -> None:
        """Start the process with the node's existing files."""
        assert self._process is None, f"{self.name} is already running"
        wrapper = self._wrapper(self.node)
        self.may_log_tracebacks |= bool(wrapper)
        command = [*wrapper, *self.node.command]

        variables = environment()
        if segment_bytes and "segment_bytes" not in self.node.config_file.read_text():  # A variable would override it.
            variables["OSTRAKA_LOG_SEGMENT_BYTES"] = str(segment_bytes)
        self._process = self._launcher.start(command, variables, self.node.log_file)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the process. Use `wait` to get its exit code."""
        self._started().send_signal(number)

    def wait(self) -> int:
        """Wait for the exit code, which is negative for a signal. Raises AssertionError on a timeout."""
        process = self._started()
        try:
            code = process.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired as error:
            raise AssertionError(f"{self.name} did not exit within {STOP_SECONDS_MAX:.0f} s") from error
        self._process = None
        return code

    def kill(self) -> None:
        """Send SIGKILL and wait for the exit. This does nothing if the node was not started."""
        if self._process is not None:
            self.signal(signal.SIGKILL)
            self.wait()

    def metric(self, name: str, labels: str = "") -> float:
        """The sum of the metric's samples whose labels contain this text."""
        certs = self.node.certs
        scheme = "http" if certs is None else "https"
        context = None if certs is None else ssl.create_default_context(cafile=certs / "ca.crt")
        url = f"{scheme}://{HOST}:{self.node.http_port}/metrics"
        with urllib.request.urlopen(url, timeout=10, context=context) as page:
            text = page.read().decode()

        samples = re.findall(rf"^{name}(?:{{(.*)}})? (\S+)$", text, re.MULTILINE)
        return sum(float(value) for sample_labels, value in samples if labels in sample_labels)

    def log_text(self) -> str:
        """Return the node's whole log, across all restarts."""
        return self.node.log_file.read_text(errors="replace") if self.node.log_file.exists() else ""

    def check_log(self) -> None:
        """Raise AssertionError if the node has logged an unexpected traceback or unretrieved exception."""
        found = TRACEBACK.search(self.log_text())
        if found is not None and not self.may_log_tracebacks:
            raise AssertionError(f"{self.name} has logged a traceback:\n{found[0]}")

    def log_tail(self) -> str:
        """Return the last lines of the node's log, for a failure message."""
        file = self.node.log_file
        return f"{self.name}:\n{log_tail(file, LOG_LINES)}" if file.exists() else f"{self.name} has no log"

    def _started(self) -> subprocess.Popen[bytes]:
        assert self._process is not None, f"{self.name} was not started"
        return self._process
