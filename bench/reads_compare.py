"""Reads by all replicas, beside the same reads by the leader alone: their rate, and what they cost the leader.

    .venv/bin/python -m bench.reads_compare

On one cluster of three nodes, both take turns. Each round gives one ratio, and the median of them counts.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from bench import clusters, machine
from bench.clusters import Cluster
from bench.cost import cpu_s, node_pids
from bench.trial import Trial
from ostraka.aio import Client

CALLERS = (100, 500)


async def leader(endpoints: str) -> int:
    """The number of the node that leads, from 0."""
    async with Client(endpoints) as client:
        names = sorted(member.node for member in (await client.members()).members)
        return names.index((await client.shards()).shards[0].leader_node)


def measure(cluster: Cluster, pid: int, trial: Trial, balancer: str) -> tuple[float, float]:
    """Gets a second, and microseconds of the leader's processor time for each."""
    options = [*trial.options(), f"--balancer={balancer}", "--no-fill", "--warm-up-seconds=0"]
    before = cpu_s(pid)
    command = [*cluster.system.load, f"--endpoints={cluster.endpoints}", *options]
    answer = subprocess.run(command, cwd=cluster.system.root, stdout=subprocess.PIPE, text=True, check=True)
    rate = json.loads(answer.stdout)["all"]["operations_per_s"]
    return rate, 1e6 * (cpu_s(pid) - before) / (rate * trial.seconds)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.reads_compare", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=7, help="default: %(default)s")
    parser.add_argument("--seconds", type=float, default=4.0, help="of each load (default: %(default)s)")
    options = parser.parse_args()
    print(machine.describe(), file=sys.stderr)
    figures = dict[str, object]()
    with (
        tempfile.TemporaryDirectory(prefix="ostraka-reads-") as directory,
        clusters.running(clusters.ostraka(), Path(directory) / "ostraka") as cluster,
    ):
        cluster.run(Trial("get", seconds=0.5))  # which puts every key
        pids = node_pids(Path(directory) / "ostraka" / "data" / "cluster.json")
        pid = pids[asyncio.run(leader(cluster.endpoints))]
        for callers in CALLERS:
            trial, rates, costs = Trial("get", callers, options.seconds), [], []
            for turn in range(options.rounds):
                order = ("leader", "round_robin") if turn % 2 else ("round_robin", "leader")
                found = {name: measure(cluster, pid, trial, name) for name in order}
                print(f"{callers} callers: {found}", file=sys.stderr, flush=True)
                rates.append(found["round_robin"][0] / found["leader"][0])
                costs.append(found["round_robin"][1] / found["leader"][1])
            rate, cost = statistics.median(rates), statistics.median(costs)
            figures[f"{callers} callers, rate"] = round(rate, 2)
            figures[f"{callers} callers, leader's processor time"] = round(cost, 2)
    print(json.dumps({"passed": True, "figures": figures}))


if __name__ == "__main__":
    main()
