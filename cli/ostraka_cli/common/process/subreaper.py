"""The process that sits between `ostraka lock` and its command on Linux, and tracks the command's process tree.

The supervisor is a child subreaper (see prctl(2)), so it adopts every descendant whose parent exits. The tree has
therefore ended exactly when the supervisor has no children. `ostraka lock` cannot do this itself, for two reasons. It
may have inherited unrelated children from a shell, such as the `tee` of `> >(tee log)`. It may also be killed with
SIGKILL, or frozen. The supervisor then kills the tree, at the latest when the lock expires. The parent sends it each
new expiry on a pipe, as a line with a time of CLOCK_BOOTTIME.

The supervisor reports to its parent on a pipe, one line for each event:

    started PID    The command is running.
    failed ERRNO   The command could not be started.
    expired 0      The last deadline has passed, so the tree is being killed.
    exited CODE    The command itself has exited, with this shell-style exit code.
    ended 0        No process of the tree is left.

This module and its imports must not need any third-party package, because it runs without site-packages.
"""

import errno
import math
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
lazy import ctypes

from ostraka_cli.common.process.tree import ProcessTree, read_proc

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_PIPE_BYTES = 1 << 16
_WAIT_S_MAX = 60.0


def is_available() -> bool:
    """Return whether a subreaper process can track a command's descendants, which requires Linux with /proc mounted."""
    return sys.platform == "linux" and hasattr(signal, "SIGCHLD") and os.path.exists("/proc/self/stat")


def command_line(report: int, deadlines: int, mask: Collection[int], command: Sequence[str]) -> list[str]:
    """Return the arguments that start a subreaper process, which runs `command` with the signals in `mask` blocked."""
    # The process runs without site-packages, so it is given the directories that contain this package and the SDK.
    # They differ in an editable installation.
    directories = [os.path.dirname(sys.modules[name].__path__[0]) for name in ("ostraka_cli", "ostraka")]
    program = f"import sys; sys.path += sys.argv[1:3]; del sys.argv[1:3]; from {__name__} import main; main()"
    blocked = ",".join(str(int(number)) for number in mask)
    numbers = map(str, (os.getpid(), report, deadlines))
    return [sys.executable, "-I", "-S", "-B", "-c", program, *directories, *numbers, blocked, *command]


def original_environment() -> dict[str, str]:
    """Return the environment that this process was started with, without the additions of Python."""
    try:
        with open("/proc/self/environ", "rb") as file:
            entries = [entry.partition(b"=") for entry in file.read().split(b"\0")]
    except OSError:  # Without /proc, the additions are unknown.
        return dict(os.environ)
    return {os.fsdecode(name): os.fsdecode(value) for name, equals, value in entries if name and equals}


def spawn(
    command: Sequence[str],
    environment: Mapping[str, str],
    before_exec: Callable[[], None] | None = None,
    *,
    stdin: int | None = None,
) -> subprocess.Popen[bytes]:
    """Start `command` as execvp(3) would: it inherits open files, and /bin/sh runs a script that has no `#!` line."""
    if not command[0]:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
    path = shutil.which(command[0])
    try:
        return subprocess.Popen(
            command, executable=path, stdin=stdin, env=environment, close_fds=False, preexec_fn=before_exec
        )
    except OSError as error:
        if error.errno != errno.ENOEXEC or path is None or sys.platform == "win32":
            raise
    return subprocess.Popen(
        ["/bin/sh", path, *command[1:]], stdin=stdin, env=environment, close_fds=False, preexec_fn=before_exec
    )


def shell_code(returncode: int) -> int:
    """Convert a `subprocess` return code to the exit code that a shell reports: 128 + N for signal N."""
    return returncode if returncode >= 0 else 128 - returncode


def main() -> None:
    """Run the subreaper process: start the command given in `sys.argv`, and report on it until its descendants exit."""
    if sys.platform != "linux":
        raise NotImplementedError("the subreaper process of `ostraka lock` requires Linux; check is_available() first")
    _, parent_text, report_text, deadlines_text, blocked, *command = sys.argv  # `command_line` builds these arguments.
    parent_pid = int(parent_text)
    report_fd = int(report_text)
    deadlines_fd = int(deadlines_text)
    mask = [int(number) for number in blocked.split(",") if number]

    os.set_inheritable(report_fd, False)
    os.set_inheritable(deadlines_fd, False)
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    on_child_exit = signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # If it is ignored, exit codes are discarded.

    def restore_signals() -> None:
        signal.signal(signal.SIGCHLD, on_child_exit)
        if callable(signal.getsignal(signal.SIGINT)):  # Python has installed its handler, unless SIGINT was ignored.
            signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    try:
        # The death of the parent is reported as SIGCHLD too, so that `_supervise` needs to wait for only one signal.
        prctl = ctypes.CDLL(None, use_errno=True).prctl
        for option, value in ((_PR_SET_CHILD_SUBREAPER, 1), (_PR_SET_PDEATHSIG, signal.SIGCHLD)):
            if prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))):
                raise OSError(ctypes.get_errno(), "prctl(2) could not make this process a child subreaper")
        if os.getppid() != parent_pid:  # The parent has died before its death could be reported.
            return
        process = spawn(command, original_environment(), restore_signals)
    except OSError as error:
        _report(report_fd, f"failed {error.errno}\n")
        return
    os.setsid()  # Leave the command's process group, in order to survive a SIGKILL that is sent to the group.
    _report(report_fd, f"started {process.pid}\n")
    _supervise(parent_pid, report_fd, deadlines_fd, process.pid)
    os._exit(0)


def _supervise(parent_pid: int, report_fd: int, deadlines_fd: int, command_pid: int | None) -> None:
    """Reap the descendants of this process until none is left. Kill them at the deadline, or if the parent dies."""
    if sys.platform != "linux":
        raise NotImplementedError("the subreaper process of `ostraka lock` requires Linux; check is_available() first")
    tree = ProcessTree(os.getpid(), read_proc, include_root=False)
    deadline = math.inf
    while True:
        # If the command was the last process, "exited" and "ended" are written together. The parent would otherwise
        # conclude from the first that the command has left background processes.
        exit_line = ""
        try:
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG)
                if pid == 0:  # The remaining children are still running.
                    break
                if pid == command_pid:
                    exit_line = f"exited {shell_code(os.waitstatus_to_exitcode(status))}\n"
                    command_pid = None  # Another descendant may reuse the process ID.
        except ChildProcessError:  # No child is left.
            _report(report_fd, exit_line + "ended 0\n")
            return
        _report(report_fd, exit_line)

        with suppress(BlockingIOError):  # There is no new deadline.
            deadline = max(map(float, os.read(deadlines_fd, _PIPE_BYTES).split()), default=deadline)
        left_s = deadline - time.clock_gettime(time.CLOCK_BOOTTIME)
        if left_s <= 0:
            _report(report_fd, "expired 0\n")

        has_parent_died = os.getppid() != parent_pid
        if left_s <= 0 or has_parent_died:  # The lock is no longer renewed.
            tree.terminate(force=True)
            if signal.sigtimedwait([signal.SIGCHLD], 1) is None and has_parent_died:
                return  # The remaining processes cannot be killed.
            continue

        received = signal.sigtimedwait(signal.valid_signals(), min(left_s, _WAIT_S_MAX))
        if received is None or received.si_signo == signal.SIGCHLD:
            continue
        if any(process.pid == received.si_pid for process in tree.running()):
            # The command ran `kill $PPID`, which is meant for `ostraka lock`.
            with suppress(ProcessLookupError):
                os.kill(parent_pid, received.si_signo)


def _report(report_fd: int, lines: str) -> None:
    with suppress(BrokenPipeError):  # The parent has died.
        os.write(report_fd, lines.encode())
