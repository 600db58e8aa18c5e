"""Compares the cost of ordered watches with that of another checkout, such as release 0.10, whose watches had no order.

The simulator provides the lags and the counts. Two real clusters provide the CPU time of the nodes and the clients for
a lone put, in alternating rounds. The other checkout must run with the packages of this one:

    git worktree add ../before COMMIT
    .venv/bin/python -m bench.watch_costs ../before
"""

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench import client_process, clusters, comparison, machine
from bench.clusters import ROOT, Cluster
from bench.comparison import Sample
from ostraka import Client, aio

SIMULATION = ROOT / "tests/simulation/stack/scenarios/watch_costs.py"
CPU = "CPU ms per put"
KEY = "w/000/key"
PAUSE_S = 0.03
"""The pause before each put. It is longer than the interval of a watch's snapshots, so every put needs its own."""
WARM_UP_PUTS = 3


class Case(NamedTuple):
    """Some watches or caches of a prefix, which are spread over `clients` clients in one process."""

    shards: int
    prefix: str
    watchers: int
    clients: int = 1
    are_caches: bool = False


CASES = {
    "1 of 16 shards, 1 watcher": Case(16, "w/000/", 1),
    "16 shards, 1 watcher": Case(16, "w/", 1),
    "16 shards, 20 watchers of one client": Case(16, "w/", 20),
    "16 shards, 20 watchers of 20 clients": Case(16, "w/", 20, clients=20),
    "2 shards, 500 caches of 10 clients": Case(2, "w/", 500, clients=10, are_caches=True),
    "128 shards, 1 watcher": Case(128, "w/", 1),
    "128 shards, 20 watchers of 20 clients": Case(128, "w/", 20, clients=20),
}


async def _cost(case: Case, endpoints: str, supervisor: int, seconds: float) -> float:
    """Return the CPU time of this process and the nodes for one put, including that of the pause before it."""

    async def follower(client: aio.Client) -> Callable[[bytes], Awaitable[object]]:
        """Start a watch or a cache, and return a function that waits until it has the next value."""
        if not case.are_caches:
            watch = await client.watch(prefix=case.prefix)
            return lambda _: watch.poll()
        cache = await client.cache(prefix=case.prefix)

        async def wait(value: bytes) -> None:
            while cache.get(KEY) != value:
                await asyncio.sleep(PAUSE_S)

        return wait

    async def put() -> None:
        await asyncio.sleep(PAUSE_S)
        value = os.urandom(128)
        await writer.put(KEY, value)
        for wait in followers:
            await wait(value)

    async with AsyncExitStack() as stack:
        writer, *clients = [
            await stack.enter_async_context(aio.Client(endpoints, timeout=60)) for _ in range(1 + case.clients)
        ]
        followers = [await follower(clients[number % case.clients]) for number in range(case.watchers)]
        for _ in range(WARM_UP_PUTS):
            await put()

        puts = 0
        ends_at = time.monotonic() + seconds
        before_s = machine.tree_cpu_s(supervisor) + time.process_time()
        while time.monotonic() < ends_at:
            await put()
            puts += 1
        return (time.process_time() + machine.tree_cpu_s(supervisor) - before_s) / puts


def _measure(name: str, seconds: float, cluster: Cluster) -> Sample:
    """Run a case in a process that has the SDK of the cluster's checkout."""
    arguments = "--client", name, cluster.endpoints, cluster.supervisor_pid, seconds
    with client_process.started(cluster, "bench.watch_costs", *arguments) as process:
        return {CPU: 1000 * process.receive(seconds)}


def _split(cluster: Cluster, shards: int) -> None:
    with Client(cluster.endpoints, timeout=60) as client:
        for number in range(len(client.shards().shards), shards):
            client.split(f"w/{number:03}/")


def _simulated(checkout: Path) -> dict[str, float]:
    environment = os.environ | {"PYTHONPATH": os.pathsep.join((str(checkout), clusters.python_path(checkout)))}
    figures: dict[str, float] = json.loads(subprocess.check_output([sys.executable, "-P", SIMULATION], env=environment))
    return figures


def main() -> None:
    parser = comparison.parser("watch_costs", __doc__, rounds=3, seconds=1.5)
    parser.add_argument("other", type=Path, help="the other checkout")
    parser.add_argument("--only", default="", metavar="TEXT", help='the cases whose name has TEXT, or "simulated"')
    options = parser.parse_args()
    print(machine.describe())

    if options.only in ("", "simulated"):
        here, there = _simulated(ROOT), _simulated(options.other.resolve())
        for name, figure in here.items():
            print(f"{name}: {figure:,.1f} here, {there[name]:,.1f} there", flush=True)

    names = sorted((name for name in CASES if options.only in name), key=lambda name: CASES[name].shards)
    if not names:
        return
    with clusters.temporary() as own, clusters.temporary(clusters.other_version(options.other)) as other:
        sides = {"here": own, "there": other}
        for name in names:
            for cluster in sides.values():
                _split(cluster, CASES[name].shards)
            rounds = comparison.alternate(name, sides, partial(_measure, name, options.seconds), options.rounds)
            ratios = comparison.ratios(rounds, "here", "there", CPU)
            print(f"{name}, here divided by there: {comparison.spread(ratios)}", flush=True)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--client"]:
        case_name, addresses, pid, duration = sys.argv[2:]
        print(asyncio.run(_cost(CASES[case_name], addresses, int(pid), float(duration))), flush=True)
    else:
        main()
