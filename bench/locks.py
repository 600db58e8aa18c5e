"""Compares Ostraka's locks on three replicating nodes with redis-py's locks on one Redis that syncs every write.

Both are called from asyncio tasks. A call acquires a lock and releases it immediately.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from bench import clusters, comparison
from bench.comparison import OSTRAKA, Sample
from ostraka._devcluster.launcher import Launcher
from ostraka.aio import Client

REDIS = "Redis"
TTL_S = 10

LOADS = {"1 caller": (1, 1), "100 callers, 100 locks": (100, 100), "20 callers, 1 lock": (20, 1)}
"""The number of callers and of locks."""

Connect = Callable[[], contextlib.AbstractAsyncContextManager[Any]]
"""Returns a client of either system. Both have the method `lock(name, timeout=...)`."""


def measure(callers: int, locks: int, seconds: float, connect: Connect) -> Sample:
    async def run() -> Sample:
        async def lock_and_unlock(caller: int) -> None:
            async with client.lock(f"bench {caller % locks}", timeout=TTL_S):
                pass

        async with connect() as client:
            return await comparison.closed_loop(lock_and_unlock, callers, seconds)

    return asyncio.run(run())


def _redis_server() -> str:
    """Return the path of a Redis server. If none is installed, Debian's is unpacked into build/."""
    programs = clusters.BUILD / "redis" / "bin"
    if found := shutil.which("redis-server") or shutil.which("redis-server", path=programs):
        return found
    programs.mkdir(parents=True, exist_ok=True)
    extract = [str(clusters.ROOT / "scripts" / "apt-extract"), "--with-libraries", str(programs)]
    subprocess.run([*extract, "redis-server", "redis-tools"], stdout=sys.stderr, check=True)
    return str(programs / "redis-server")


@contextlib.contextmanager
def _redis(server: str, data: Path) -> Iterator[Connect]:
    """Start a Redis server that keeps its log in `data`."""
    with tempfile.TemporaryDirectory() as short_path, contextlib.closing(Launcher()) as launcher:
        socket = Path(short_path) / "redis.sock"
        command = [server, "--port", "0", "--unixsocket", str(socket), "--dir", str(data), "--save", ""]
        command += ["--appendonly", "yes", "--appendfsync", "always"]
        process = launcher.start(command, os.environ, data / "redis.log")
        while not socket.exists():
            if process.poll() is not None:
                raise clusters.NotStarted(f"Redis did not start:\n{(data / 'redis.log').read_text()}")
            time.sleep(0.05)
        yield partial(importlib.import_module("redis.asyncio").from_url, f"unix://{socket}", max_connections=1000)


def main() -> None:
    options = comparison.parser("locks", __doc__, rounds=5, seconds=4.0).parse_args()
    server = _redis_server()
    (version,) = re.findall(r" v=(\S+)", subprocess.check_output([server, "--version"], text=True))
    with (
        clusters.temporary(clusters.flushing_often(clusters.ostraka())) as cluster,
        _redis(server, cluster.data.parent) as redis,
    ):
        sides: dict[str, Connect] = {OSTRAKA: partial(Client, cluster.endpoints, timeout=30.0), REDIS: redis}
        loads = {
            name: comparison.alternate(name, sides, partial(measure, *load, options.seconds), options.rounds)
            for name, load in LOADS.items()
        }
    comparison.publish(options, loads, {REDIS: version, "redis-py": importlib.import_module("redis").__version__})


if __name__ == "__main__":
    main()
