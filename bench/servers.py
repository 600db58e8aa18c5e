"""Starts one Redis or PostgreSQL server that syncs every write, and that listens only on a Unix socket."""

import os
import pwd
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from bench.clusters import BUILD, ROOT, START_SECONDS_MAX, STOP_SECONDS_MAX, NotStarted
from ostraka.testing._devcluster.launcher import Launcher, log_tail

REDIS = "Redis"
POSTGRESQL = "PostgreSQL"

_UNPRIVILEGED_USER = "nobody"
"""Runs PostgreSQL if the benchmark runs as root, which PostgreSQL does not allow."""


@dataclass(frozen=True, slots=True)
class Server:
    """A running server."""

    url: str
    version: str


@contextmanager
def redis() -> Iterator[Server]:
    """Run Redis with `appendfsync always`. Raises NotStarted if it is missing or fails to start."""
    program = _redis_program()
    (version,) = re.findall(r" v=(\S+)", subprocess.check_output([program, "--version"], text=True))
    with _directories() as (data, sockets):
        socket = sockets / "redis.sock"
        command = [program, "--port", "0", "--unixsocket", str(socket), "--dir", str(data), "--save", ""]
        command += ["--appendonly", "yes", "--appendfsync", "always"]
        with _running(REDIS, command, data, socket.exists):
            yield Server(f"unix://{socket}", version)


@contextmanager
def postgresql() -> Iterator[Server]:
    """Run PostgreSQL with `fsync` and `synchronous_commit`. Raises NotStarted if it is missing or fails to start."""
    programs = _postgresql_programs()
    version = subprocess.check_output([programs / "postgres", "--version"], text=True).split()[2]
    with _directories() as (data, sockets):
        as_user = _drop_root(data, sockets)
        database = data / "database"
        initdb = [*as_user, str(programs / "initdb"), "--no-sync", "--auth=trust", "--username=bench", str(database)]
        created = subprocess.run(initdb, cwd=sockets, capture_output=True, text=True, check=False)
        if created.returncode:
            remedy = f"\nCheck that the user {_UNPRIVILEGED_USER} can reach {BUILD} and {programs}." if as_user else ""
            raise NotStarted(f"initdb failed:\n{created.stderr.strip()}{remedy}")

        url = f"postgresql://bench@/postgres?host={sockets}"
        command = [*as_user, str(programs / "postgres"), "-D", str(database), "-k", str(sockets)]
        command += ["--listen_addresses=", "--fsync=on", "--synchronous_commit=on"]
        probe = [str(programs / "pg_isready"), "--quiet", f"--dbname={url}"]
        with _running(POSTGRESQL, command, data, lambda: subprocess.call(probe) == 0):
            yield Server(url, version)


def _redis_program() -> str:
    """Return the path of a Redis server. If none is installed, Debian's is unpacked into build/."""
    programs = BUILD / "redis" / "bin"
    if found := shutil.which("redis-server") or shutil.which("redis-server", path=programs):
        return found

    programs.mkdir(parents=True, exist_ok=True)
    extract = [str(ROOT / "scripts" / "apt-extract"), "--with-libraries", str(programs), "redis-server", "redis-tools"]
    if subprocess.call(extract, stdout=sys.stderr):
        raise NotStarted("Redis is not installed. Install it, and put redis-server on the PATH.")
    return str(programs / "redis-server")


def _postgresql_programs() -> Path:
    """Return the directory of PostgreSQL's programs. Debian does not put them on the PATH."""
    if found := shutil.which("postgres") or max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=None):
        return Path(found).resolve().parent
    raise NotStarted(
        "PostgreSQL is not installed. Install the package postgresql from Debian, "
        "or from conda-forge and put its programs on the PATH."
    )


def _drop_root(*directories: Path) -> list[str]:
    """If this is root, give directories to an unprivileged user, and return the prefix that runs a command as it."""
    if os.geteuid() != 0:
        return []
    if not shutil.which("setpriv"):
        raise NotStarted("PostgreSQL cannot run as root. Install setpriv from util-linux, or run as another user.")

    user = pwd.getpwnam(_UNPRIVILEGED_USER)
    for directory in directories:
        os.chown(directory, user.pw_uid, user.pw_gid)
    return ["setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups"]


@contextmanager
def _directories() -> Iterator[tuple[Path, Path]]:
    """Yield a directory for data on the disk of the clusters, and one whose path is short enough for a socket."""
    BUILD.mkdir(exist_ok=True)
    with (
        tempfile.TemporaryDirectory(dir=BUILD, prefix="ostraka-bench-") as data,
        tempfile.TemporaryDirectory() as short,
    ):
        yield Path(data), Path(short)


@contextmanager
def _running(name: str, command: Sequence[str], data: Path, is_ready: Callable[[], bool]) -> Iterator[None]:
    log = data / "output"
    with closing(Launcher()) as launcher:
        process = launcher.start(command, os.environ, log, cwd=data)
        deadline = time.monotonic() + START_SECONDS_MAX
        while not is_ready():
            if process.poll() is not None or time.monotonic() > deadline:
                raise NotStarted(f"{name} did not start:\n{log_tail(log)}")
            time.sleep(0.05)

        try:
            yield
        finally:
            process.send_signal(signal.SIGINT)  # PostgreSQL's children leave the process group that the launcher kills.
            with suppress(subprocess.TimeoutExpired):
                process.wait(STOP_SECONDS_MAX)
