"""Finds and signals the descendants of a process, using /proc on Linux and `ps` on other POSIX systems."""

import os
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import NamedTuple

FREEZE_PASSES_MAX = 20
"""The maximum number of scans for new descendants, because a process that cannot be signaled may fork forever."""


class Process(NamedTuple):
    """Identifies a process. The start time distinguishes it from a later process with the same ID."""

    pid: int
    start_time: str


class Status(NamedTuple):
    """The parent of a process, and whether the process is suspended."""

    parent: int
    suspended: bool


type ProcessTable = dict[Process, Status]


class ProcessTree:
    """A process and its descendants. A descendant that was seen once is still tracked after its parent exits."""

    def __init__(self, root: int, read_table: Callable[[], ProcessTable], *, include_root: bool) -> None:
        """Track the process `root` and its descendants.

        `root` must be a child of this process that has not been reaped.
        """
        self._read_table = read_table
        self._known = {process for process in read_table() if process.pid == root}
        self._excluded = set() if include_root else set(self._known)

    def running(self) -> ProcessTable:
        """Return the processes of the tree that have not exited. New descendants are tracked from now on."""
        table = self._read_table()
        children = defaultdict(list)
        for process, status in table.items():
            children[status.parent].append(process)

        self._known &= table.keys()
        pending = list(self._known)
        while pending:
            parent = pending.pop()
            found = children.pop(parent.pid, [])  # A known child is pending twice, but its children are added once.
            self._known.update(found)
            pending += found
        return {process: table[process] for process in self._known - self._excluded}

    def send(self, number: int) -> None:
        """Send the signal `number` to every process in the tree."""
        _send(self.running(), number)

    def freeze(self) -> set[Process]:
        """Suspend every process in the tree, including those that are forked meanwhile, and return the processes."""
        frozen: set[Process] = set()
        if sys.platform != "win32":
            for _ in range(FREEZE_PASSES_MAX):
                new = self.running().keys() - frozen
                if not new:
                    break
                _send(new, signal.SIGSTOP)
                frozen |= new
        return frozen

    def resume(self) -> None:
        """Resume every suspended process."""
        if sys.platform != "win32":
            self.send(signal.SIGCONT)

    def terminate(self, *, force: bool) -> None:
        """Send SIGTERM to every process in the tree, or SIGKILL if `force` is true.

        The processes are suspended first, so that no newly forked child is missed.
        """
        if sys.platform != "win32":
            frozen = self.freeze()
            _send(frozen, signal.SIGKILL if force else signal.SIGTERM)
            _send(frozen, signal.SIGCONT)


def _send(processes: Iterable[Process], number: int) -> None:
    for process in processes:
        with suppress(ProcessLookupError, PermissionError):  # It has exited, or it belongs to another user.
            os.kill(process.pid, number)


def read_proc() -> ProcessTable:
    """Return all running processes according to Linux's /proc."""
    table = {}
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:  # The process may have exited.
            # The fields follow the program name, which is in parentheses and may contain any byte. See proc(5).
            fields = file.read().rpartition(b")")[2].decode().split()
            state = fields[0]
            parent = int(fields[1])
            threads = int(fields[17])
            start_time = fields[19]

            # A process is listed as a zombie once its main thread has exited, even if other threads still run.
            has_exited = state in "ZX" and threads <= 1
            if not has_exited:
                table[Process(int(name), start_time)] = Status(parent, suspended=state in "Tt")
    return table


def read_ps() -> ProcessTable:
    """Return all running processes according to `ps`, or an empty table if `ps` cannot be run."""
    command = ("/bin/ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "stat=", "-o", "lstart=")
    try:
        # In its own session, `ps` is not interrupted by Ctrl-C.
        listing = subprocess.run(command, capture_output=True, env={}, text=True, start_new_session=True).stdout
    except OSError:
        return {}
    rows = (line.split(maxsplit=3) for line in listing.splitlines())
    return {
        Process(int(pid), start_time): Status(int(parent), state.startswith("T"))
        for pid, parent, state, start_time in rows
        if not state.startswith("Z")
    }
