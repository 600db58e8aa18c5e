"""Starts the command of `lock`, `elect` and `watch`, and observes and signals its process tree.

The command stays in the caller's process group and session, so it can use the terminal like any other program.
"""

import asyncio
import os
import signal
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from threading import Event, Thread

from ostraka_cli.common.process import subreaper
from ostraka_cli.common.process.signals import Received
from ostraka_cli.common.process.tree import ProcessTable, ProcessTree, read_proc, read_ps

SCAN_INTERVAL_S = 0.5
"""The interval at which a command's descendant processes are listed if it has no supervisor."""


class Child(ABC):
    """The user's command that `ostraka lock`, `elect` or `watch` runs, with all processes that it starts."""

    tree: ProcessTree

    def __init__(self) -> None:
        self.started = asyncio.Event()
        """Set when the user's command has started, or has failed to start with `error`."""
        self.exited = asyncio.Event()
        """Set when the command's main process has exited. Its exit code is in `code`."""
        self.ended = asyncio.Event()
        """Set when all tracked processes have exited."""
        self.error: OSError | None = None
        self.pid = 0
        self.code = 0
        self.has_expired = False
        """Whether the processes were killed because the time of `set_deadline` had passed."""
        self.is_fully_tracked = False
        """Whether all descendants are tracked, so that the event `ended` proves that none is running."""

    def forward(self, received: Received) -> None:
        """Send a signal to the command or, once the command has exited, to the processes that it left behind."""
        if sys.platform == "win32":
            return  # The console sends Ctrl-C to the command, and other signals cannot be sent.
        if self.exited.is_set():
            if not received.from_terminal:
                self.tree.send(received.number)
            return
        with suppress(ProcessLookupError, PermissionError):  # It has just exited, or it belongs to another user.
            # The terminal signals the whole process group, so the command already has the signal if it is in the group.
            if not received.from_terminal or os.getpgid(self.pid) != os.getpgrp():
                os.kill(self.pid, received.number)

    def terminate(self, *, force: bool) -> None:
        """Send SIGTERM to the command and all of its descendants, or SIGKILL if `force` is true."""
        self.tree.terminate(force=force)

    @abstractmethod
    def set_deadline(self, deadline: float) -> None:
        """Have all processes killed at this time of `BootClock`, even if this process is frozen. It needs Linux."""

    @abstractmethod
    def close(self) -> None:
        """Stop tracking the command and its descendants, and leave any that remain running."""


def start(command: Sequence[str], environment: Mapping[str, str], mask: Collection[int]) -> Child:
    """Start `command`, and track its descendant processes as reliably as the platform allows.

    Raises OSError if no process can be created.
    """
    if subreaper.is_available():
        return SupervisedChild(command, environment, mask)
    return PolledChild(command, environment)


class SupervisedChild(Child):
    """Runs a command under a supervisor process (`subreaper.py`) that tracks all its descendants. It requires Linux."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], mask: Collection[int]) -> None:
        super().__init__()
        self._reports, writer = os.pipe()
        reader, self._deadlines = os.pipe()
        try:
            os.set_inheritable(writer, True)
            os.set_inheritable(reader, True)
            if sys.platform != "win32":  # This is always true, but the types are also checked for Windows.
                os.set_blocking(reader, False)
                os.set_blocking(self._deadlines, False)
            arguments = subreaper.command_line(writer, reader, mask, command)
            self._supervisor = subprocess.Popen(arguments, env=environment, pass_fds=_inheritable_descriptors())
        except OSError:
            os.close(self._reports)
            os.close(self._deadlines)
            raise
        finally:
            os.close(writer)
            os.close(reader)
        self.is_fully_tracked = True
        self.tree = ProcessTree(self._supervisor.pid, read_proc, include_root=False)
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._reports, self._read_reports)

    def set_deadline(self, deadline: float) -> None:
        with suppress(BrokenPipeError, BlockingIOError):  # The supervisor has exited, or is frozen itself.
            os.write(self._deadlines, b"%r\n" % deadline)
            if sys.platform == "linux":
                self._supervisor.send_signal(signal.SIGCHLD)  # This wakes it, and is harmless while it starts.

    def close(self) -> None:
        self._loop.remove_reader(self._reports)
        os.close(self._reports)
        os.close(self._deadlines)
        self._supervisor.kill()
        self._supervisor.wait()

    def _read_reports(self) -> None:
        lines = os.read(self._reports, 4096).decode().splitlines()  # Short writes to a pipe are atomic.
        for event, number in map(str.split, lines):
            if event == "started":
                self.pid = int(number)
                self.tree.running()  # Remember the command, in case the supervisor is killed.
            elif event == "failed":
                self.error = OSError(int(number), os.strerror(int(number)))
                self.ended.set()
            elif event == "expired":
                self.has_expired = True
            elif event == "exited":
                self.code = int(number)
                self.exited.set()
            else:  # The event is "ended".
                self.ended.set()

        if not lines:  # The supervisor has closed the pipe.
            self._loop.remove_reader(self._reports)
            if not self.ended.is_set():
                self._supervisor_died()
        self.started.set()

    def _supervisor_died(self) -> None:
        """Kill the command's known processes, because the supervisor process that observed them has died."""
        self.is_fully_tracked = False
        self.terminate(force=True)
        if not self.exited.is_set():
            self.code = subreaper.shell_code(self._supervisor.wait()) or 1  # An unknown result is not a success.
        self.exited.set()
        self.ended.set()


def _inheritable_descriptors() -> list[int]:
    """Return the descriptors above 2 that a child would inherit. Python and gRPC mark their own as close-on-exec."""
    found = []
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # The descriptor of the listing itself is already closed.
            if descriptor > 2 and os.get_inheritable(descriptor):
                found.append(descriptor)
    return found


def _table_reader() -> Callable[[], ProcessTable]:
    """Return the function that lists the processes on this platform. On Windows, the list is always empty."""
    if subreaper.is_available():
        return read_proc
    if hasattr(signal, "SIGSTOP"):
        return read_ps
    return lambda: {}


class PolledChild(Child):
    """Runs the command directly, and finds its descendants by polling /proc or `ps`.

    A process whose parent exits before the next poll is missed. On Windows, only the command itself is tracked.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], stdin: int | None = None) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._process = subreaper.spawn(command, environment, stdin=stdin)
        self.pid = self._process.pid
        self.tree = ProcessTree(self.pid, _table_reader(), include_root=True)
        self._closed = Event()
        self.started.set()
        # The threads are daemons, because the process must be able to exit even if the command cannot be killed.
        Thread(target=self._wait, daemon=True).start()
        Thread(target=self._poll, daemon=True).start()

    def forward(self, received: Received) -> None:
        self.tree.running()  # Remember the descendants, because the signal may end their parent.
        super().forward(received)

    def terminate(self, *, force: bool) -> None:
        if self.tree.running():
            super().terminate(force=force)
            return

        # The processes cannot be listed, as on Windows, or have just exited.
        with suppress(PermissionError):
            if force and hasattr(signal, "SIGKILL"):
                self._process.kill()
            else:
                self._process.terminate()  # On Windows, this kills the process.

    def set_deadline(self, deadline: float) -> None:
        pass  # There is no other process that could enforce it.

    def close(self) -> None:
        self._closed.set()

    def _wait(self) -> None:
        self._process.wait()
        self._scan_soon()

    def _poll(self) -> None:
        while not self._closed.wait(SCAN_INTERVAL_S):
            self._scan_soon()

    def _scan_soon(self) -> None:
        with suppress(RuntimeError):  # The event loop is closed.
            self._loop.call_soon_threadsafe(self._scan)

    def _scan(self) -> None:
        returncode = self._process.returncode
        running = self.tree.running()
        if returncode is not None:
            self.code = subreaper.shell_code(returncode)
            self.exited.set()
            if not running:
                self.ended.set()
