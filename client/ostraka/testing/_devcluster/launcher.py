"""Starts node processes that cannot outlive the process that started them, and reads their logs."""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

_LINE_BYTES = 250
"""The average length of a log line that `log_tail` allows for."""

# The watchdog's arguments are its parent's process ID and, optionally, a directory to delete. It takes these steps:
# 1. It ignores SIGHUP, which the kernel sends to an orphaned process group that contains a stopped process.
# 2. It waits for the parent's exit, which closes the pipe on its standard input. A forked copy of the parent would keep
#    that pipe open, so it also checks the parent's ID every second.
# 3. It kills its process group, including itself. If there is a directory, a child leaves the group and does that.
# 4. Only that child survives, and deletes the directory several times, because a dying node may still create a file.
_WATCHDOG = """
import os, select, signal, sys
signal.signal(signal.SIGHUP, signal.SIG_IGN)
group, (parent, *directories) = os.getpid(), sys.argv[1:]
while os.getppid() == int(parent) and not select.select([0], [], [], 1)[0]:
    pass
if directories:
    if os.fork():
        os.wait()
    else:
        os.setsid()
os.killpg(group, signal.SIGKILL)
import shutil
for _ in range(5):
    shutil.rmtree(directories[0], ignore_errors=True)
    select.select([], [], [], 0.1)
"""


class Launcher:
    """Starts nodes under a watchdog process, which kills them when this process exits, even through SIGKILL.

    The nodes join the watchdog's process group, so no orphaned node keeps its ports and directory, and Ctrl-C in the
    terminal does not reach them. The watchdog sends SIGKILL because a node cannot ignore that signal and loses no data.
    If `temporary` is given, the watchdog then deletes that directory.
    """

    def __init__(self, temporary: Path | None = None) -> None:
        self._arguments = [str(os.getpid())]
        self._watchdogs: list[subprocess.Popen[bytes]] = []
        """Every watchdog that was started. Only the last one can still be running."""
        self._started: list[subprocess.Popen[bytes]] = []
        if temporary is not None:
            self._arguments.append(str(temporary))
            self._ensure_watchdog()  # The directory must be deleted even if no node is ever started.

    def start(
        self, command: Sequence[str], environment: Mapping[str, str], log_file: Path, cwd: Path | None = None
    ) -> subprocess.Popen[bytes]:
        """Start a node's process, and append its output to `log_file`."""
        with log_file.open("ab") as output:
            process = subprocess.Popen(
                command,
                cwd=cwd,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                process_group=self._ensure_watchdog(),
            )
        self._started = [earlier for earlier in self._started if earlier.returncode is None]
        self._started.append(process)
        return process

    def close(self) -> None:
        """Kill the remaining nodes, their children and the watchdog, which then does not delete the directory."""
        if self._watchdogs and self._watchdogs[-1].returncode is None:  # Its ID cannot be reused before it is reaped.
            with suppress(ProcessLookupError, PermissionError):  # The group has only exited processes.
                os.killpg(self._watchdogs[-1].pid, signal.SIGKILL)
        for process in (*self._started, *self._watchdogs):
            process.kill()
            process.communicate()

    def _ensure_watchdog(self) -> int:
        """Start a watchdog unless one is running, and return the ID of its process group."""
        if not self._watchdogs or self._watchdogs[-1].poll() is not None:
            command = [sys.executable, "-I", "-S", "-c", _WATCHDOG, *self._arguments]
            self._watchdogs.append(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, process_group=0)
            )
        return self._watchdogs[-1].pid


def log_tail(file: Path, lines: int = 8) -> str:
    """Return the last lines of a log, indented."""
    with file.open("rb") as log_file:
        log_file.seek(-min(lines * _LINE_BYTES, file.stat().st_size), os.SEEK_END)
        text = log_file.read().decode(errors="replace")
    return "\n".join(f"  {line}" for line in text.splitlines()[-lines:]) or "  (the log is empty)"
