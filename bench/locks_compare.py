"""Compares Ostraka's locks on three replicating nodes with redis-py's locks on one Redis that syncs every write.

There are three loads, and each runs first on Redis: 100 callers with a lock each, 500 callers with a lock each, and 20
callers that contend for one lock. A pair is an acquire and its release. The last load is followed by puts from one
caller, because a lock cannot change hands faster than that.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from time import perf_counter
from typing import Any

from bench import clusters, comparison
from ostraka._devcluster.launcher import Launcher
from ostraka.aio import Client

LOADS = {"100 names": (100, 100), "500 names": (500, 500), "one name": (20, 1)}
"""The number of callers and of lock names in each load."""

Figures = dict[str, float]
Rounds = dict[str, list[tuple[Figures, Figures]]]
"""For each load, the figures of Redis and of Ostraka in each round."""


async def load(lock: Callable[[str], Any], callers: int, names: int, seconds: float) -> Figures:
    """Return the pairs per second and the p99 time to acquire a lock."""
    waits: list[float] = []
    start = perf_counter()
    end = start + seconds

    async def call(number: int) -> None:
        own_lock = lock(f"bench {number % names}")
        while (began := perf_counter()) < end:
            await own_lock.acquire()
            waits.append(perf_counter() - began)
            await own_lock.release()

    await asyncio.gather(*map(call, range(callers)))
    return {
        "pairs/s": round(len(waits) / (perf_counter() - start)),
        "p99 wait ms": round(1000 * statistics.quantiles(waits, n=100)[98], 1),
    }


async def put_rate(client: Client, seconds: float) -> Figures:
    """Return the puts per second of one caller."""
    count, start = 0, perf_counter()
    while perf_counter() < start + seconds:
        await client.put("bench", bytes(100))
        count += 1
    return {"puts/s": round(count / (perf_counter() - start))}


@contextlib.contextmanager
def redis(directory: Path) -> Iterator[Callable[[str], Any]]:
    """Start a Redis server, and yield a function that creates a lock on it."""
    client = importlib.import_module("redis.asyncio")  # It is not a dependency of the project.
    socket = directory / "redis.sock"
    command = ["redis-server", "--port", "0", "--unixsocket", str(socket), "--dir", str(directory), "--save", ""]
    command += ["--appendonly", "yes", "--appendfsync", "always"]
    pools: dict[object, Any] = {}  # One pool for each event loop.

    def lock(name: str) -> Any:
        loop = asyncio.get_running_loop()
        if loop not in pools:
            pools[loop] = client.BlockingConnectionPool.from_url(f"unix://{socket}", max_connections=500, timeout=None)
        return client.Redis(connection_pool=pools[loop]).lock(name, timeout=10)

    with contextlib.closing(Launcher()) as launcher:
        server = launcher.start(command, os.environ, directory / "redis.log")
        while not socket.exists():
            assert server.poll() is None, "Redis did not start"
        yield lock


def compare(directory: Path, rounds: int, seconds: float) -> Rounds:
    """Run every load on both systems."""
    found: Rounds = {name: [] for name in LOADS}
    with redis(directory) as theirs, clusters.running(clusters.ostraka(), directory / "ostraka") as cluster:

        async def ours(callers: int, names: int) -> Figures:
            async with Client(cluster.endpoints) as client:
                figures = await load(client.lock, callers, names, seconds)
                return figures if names > 1 else figures | await put_rate(client, seconds)

        for _ in range(rounds):
            for name, (callers, names) in LOADS.items():
                figures = asyncio.run(load(theirs, callers, names, seconds)), asyncio.run(ours(callers, names))
                found[name].append(figures)
                print(f"{name:10}  Redis {figures[0]}  Ostraka {figures[1]}", file=sys.stderr)
    return found


def figures_of(found: Rounds) -> dict[str, float]:
    """Return the median ratio of Ostraka's figure to Redis's, for each load and figure."""

    def median(name: str, figure: str) -> float:
        return round(statistics.median(ours[figure] / theirs[figure] for theirs, ours in found[name]), 2)

    figures = {f"{name}, {figure}": median(name, figure) for name in LOADS for figure in ("pairs/s", "p99 wait ms")}
    of_puts = statistics.median(ours["pairs/s"] / ours["puts/s"] for _, ours in found["one name"])
    return {**figures, "one name, of the put rate": round(of_puts, 2)}


def main() -> None:
    parser = comparison.parser("locks_compare", __doc__, rounds=3, seconds=5.0)
    parser.add_argument("--json", action="store_true", help="end with a line of JSON")
    options = parser.parse_args()
    if shutil.which("redis-server") is None:
        subprocess.run([clusters.ROOT / "scripts" / "apt-install", "redis-server"], stdout=sys.stderr, check=True)
    with tempfile.TemporaryDirectory(prefix="ostraka-locks-") as directory:
        figures = figures_of(compare(Path(directory), options.rounds, options.seconds))
    if options.json:
        print(json.dumps(figures))
    else:
        print("Ostraka's figures, as multiples of Redis's:", *(f"{n}: {each}" for n, each in figures.items()), sep="\n")


if __name__ == "__main__":
    main()
