"""Compares reads from all replicas with reads from the leader alone: their rate, and the leader's CPU time.

Both run on one three-node cluster, in alternating rounds.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import sys
from functools import partial

from bench import clusters, comparison, machine
from bench.clusters import Cluster
from bench.cost import cpu_s
from bench.trial import Trial
from ostraka.aio import Client

CALLERS = (100, 500)


async def leader(endpoints: str) -> int:
    """Return the index of the node that leads the first shard."""
    async with Client(endpoints) as client:
        names = sorted(member.node for member in (await client.members()).members)
        return names.index((await client.shards()).shards[0].leader_node)


def measure(cluster: Cluster, pid: int, trial: Trial, balancer: str) -> tuple[float, float]:
    """Return the gets per second, and the CPU time of the leader's process per get in microseconds."""
    before = cpu_s(pid)
    rate = cluster.run(trial, f"--balancer={balancer}", "--no-fill", "--warm-up-seconds=0").operations_per_s
    return rate, 1e6 * (cpu_s(pid) - before) / (rate * trial.seconds)


def main() -> None:
    options = comparison.parser("reads_compare", __doc__, rounds=7, seconds=4.0).parse_args()
    print(machine.describe(), file=sys.stderr)
    figures = dict[str, object]()
    with clusters.temporary() as cluster:
        cluster.run(Trial("get", seconds=0.5))  # A load of gets first puts every key.
        pid = cluster.pids[asyncio.run(leader(cluster.endpoints))]
        for callers in CALLERS:
            with_balancer = partial(measure, cluster, pid, Trial("get", callers, options.seconds))
            pairs = comparison.alternate("leader", "round_robin", with_balancer, options.rounds)
            print(f"{callers} callers: {pairs}", file=sys.stderr, flush=True)
            for index, name in enumerate(("rate", "leader's CPU time")):
                ratio = statistics.median(replicas[index] / alone[index] for alone, replicas in pairs)
                figures[f"{callers} callers, {name}"] = round(ratio, 2)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
