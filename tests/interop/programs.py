"""Runs the installed programs with an environment of their own, and waits for their effects."""

import os
import pwd
import signal
import socket
import subprocess
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from time import perf_counter, sleep
from typing import Any

from ostraka.errors import OstrakaError

SECONDS_MAX = 180
POLL_SECONDS = 0.5


def until[Result](attempt: Callable[[], Result], what: str, seconds: float = SECONDS_MAX) -> Result:
    """Return the first true result of `attempt`. A failed request or command counts as a false result."""
    deadline = perf_counter() + seconds
    while True:
        try:
            if last := attempt():
                return last
        except (OSError, OstrakaError, CommandFailed) as error:
            last = error
        assert perf_counter() < deadline, f"timed out waiting until {what}; the last result was {last!r}"
        sleep(POLL_SECONDS)


def until_listening(address: str) -> None:
    """Wait until a server accepts connections at `host:port`."""
    host, _, port = address.rpartition(":")
    until(lambda: socket.create_connection((host, int(port))), f"{address} accepts connections").close()


class CommandFailed(Exception):
    """A command exited with an error. The message has its standard error."""


class Programs:
    """The programs of one check. They inherit no environment variable, so they use no proxy and no user's settings."""

    def __init__(self, installed: Path, directory: Path, cleanup: ExitStack) -> None:
        self.directory = directory
        self.cleanup = cleanup
        self._options: dict[str, Any] = {
            "cwd": directory,
            "start_new_session": True,
            "env": {"PATH": f"{installed}/bin:/usr/bin:/bin", "HOME": str(directory), "LC_ALL": "C"},
        }
        if os.geteuid() == 0:  # PostgreSQL does not run as root, and no other program needs to.
            nobody = pwd.getpwnam("nobody")
            os.chown(directory, nobody.pw_uid, nobody.pw_gid)
            self._options |= {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}

    def write(self, name: str, text: str) -> str:
        """Write a file that the programs can read, and return its path."""
        path = self.directory / name
        path.write_text(text)
        path.chmod(0o644)
        return str(path)

    def copy_certificates(self, directory: Path, owner: str) -> list[str]:
        """Copy the nodes' CA, and the certificate and key of a client or node. Return the three paths."""
        return [self.write(name, (directory / name).read_text()) for name in ("ca.crt", f"{owner}.crt", f"{owner}.key")]

    def output(self, *command: str, stdin: str = "") -> str:
        """Run a command and return its standard output. Raises CommandFailed if it exits with an error."""
        done = subprocess.run(
            command, input=stdin, capture_output=True, text=True, timeout=SECONDS_MAX, **self._options
        )
        if done.returncode:
            raise CommandFailed(f"{command[0]} exited with {done.returncode}: {done.stderr}")
        return done.stdout.strip()

    def start(self, name: str, *command: str, **streams: int) -> subprocess.Popen[str]:
        """Start a program that is killed at the end of the check. Its output goes to NAME.log, except for `streams`."""
        with (self.directory / f"{name}.log").open("a") as log:
            files = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log} | streams
            process = self.cleanup.enter_context(subprocess.Popen(command, text=True, **files, **self._options))
        self.cleanup.callback(kill, process)
        return process

    def log(self, name: str) -> str:
        """Return what the program NAME has printed so far."""
        return (self.directory / f"{name}.log").read_text(errors="replace")


def kill(process: subprocess.Popen[str]) -> None:
    """Kill a program and the other processes of its group."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
