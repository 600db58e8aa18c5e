"""Runs servers in the background, and finds and kills the processes that a test has started."""

import ctypes
import os
import signal
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from ostraka.testing._devcluster.launcher import Launcher, log_tail

LOG_LINES = 20

_PIDFD_OPEN = 434
"""The number of the system call, which is the same on all architectures."""


def open_process(pid: int) -> int:
    """Return a descriptor that becomes readable when a process exits. Some builds of Python lack `os.pidfd_open`."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


@contextmanager
def in_background(
    command: Sequence[str], log_file: Path, environment: Mapping[str, str] = os.environ, cwd: Path | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a server with its output in a new `log_file`. An exception in the block gets the end of the log as a note.

    The server and its children are killed when the block ends, or when this process exits.
    """
    log_file.unlink(missing_ok=True)
    with closing(Launcher()) as launcher:
        process = launcher.start(command, environment, log_file, cwd)
        try:
            yield process
        except BaseException as error:
            error.add_note(f"{log_file}:\n{log_tail(log_file, LOG_LINES)}")
            raise


def ticks_since_boot() -> int:
    """Return the current time in the unit in which /proc reports the start time of a process."""
    return int(time.clock_gettime(time.CLOCK_BOOTTIME) * os.sysconf("SC_CLK_TCK"))


def kill_descendants(started_since: int) -> None:
    """Kill the descendants of this process that started at or after the given `ticks_since_boot()`."""
    children: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # The process has already exited.
            fields = stat.read_bytes().rpartition(b")")[2].split()
            parent, started = int(fields[1]), int(fields[19])  # Fields 4 and 22 in proc(5).
            children[parent].append((int(stat.parent.name), started))
    pending = children[os.getpid()]
    while pending:
        pid, started = pending.pop()
        if started >= started_since:
            pending += children[pid]
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
