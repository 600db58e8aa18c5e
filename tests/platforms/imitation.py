"""Makes a Python process on Linux lack what Windows or macOS lacks.

This finds uses of missing modules and attributes. It adds only the parts of Windows that the SDK uses.
It cannot reproduce the behaviour of another kernel.
"""

from pathlib import Path

# The libraries are imported first, because they detect the platform at import and must still work on Linux.
WINDOWS = """
import asyncio, os, select, shutil, signal, socket, ssl, subprocess, sys, sysconfig, tempfile, time, uuid, zoneinfo
import click, fcntl, grpc, rich.console
asyncio.new_event_loop().close()  # asyncio chooses the platform's event loop at its first use.
msvcrt = sys.modules["msvcrt"] = type(os)("msvcrt")
vars(msvcrt).update(LK_NBLCK=fcntl.LOCK_EX | fcntl.LOCK_NB, locking=fcntl.lockf)
shutil._winapi = type(os)("_winapi")
shutil._winapi.NeedCurrentDirectoryForExePath = lambda command: False
os.O_BINARY = 0
for module, names in {
    time: [name for name in dir(time) if name.lower().startswith("clock_")] + ["tzset"],
    os: "fork register_at_fork fchown fchmod chown geteuid getuid O_NOFOLLOW O_NONBLOCK O_NOCTTY O_DIRECTORY O_CLOEXEC "
        "ctermid killpg getpgid getpgrp setsid tcgetpgrp uname fdatasync pread pwrite statvfs sysconf".split(),
    signal: "SIGHUP SIGQUIT SIGKILL SIGCHLD SIGSTOP SIGCONT SIGPIPE SIGALRM SIGUSR1 SIGUSR2 SIGTSTP SIGWINCH "
        "pthread_sigmask sigtimedwait setitimer".split(),
}.items():
    for name in names:
        delattr(module, name)
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "pwd", "grp", "uvloop"]))
click.core.os = type(os)("os")
vars(click.core.os).update(vars(os), name="nt")
sys.platform = "win32"
"""

# Linux rejects the F_FULLFSYNC command with EINVAL, as a file system without it does.
MACOS = """
import fcntl, os, select, signal, socket, time
for module, names in {
    time: "CLOCK_BOOTTIME",
    os: "fdatasync posix_fallocate posix_fadvise pidfd_open pipe2 eventfd sched_getaffinity O_DIRECT O_TMPFILE",
    signal: "sigtimedwait sigwaitinfo pidfd_send_signal SIGRTMIN SIGRTMAX SIGPWR",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT",
    select: "epoll",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
fcntl.F_FULLFSYNC = 51
"""


def imitating(script: str, directory: Path) -> dict[str, str]:
    """Return the environment variables that make every Python process run `script` at startup."""
    directory.mkdir()
    # Python only warns about an exception in this file, and the test would then pass without the imitation.
    guarded = (
        f"import os, traceback\ntry: exec({script!r})\nexcept BaseException: traceback.print_exc(); os._exit(99)\n"
    )
    (directory / "sitecustomize.py").write_text(guarded)
    return {"PYTHONPATH": str(directory)}
