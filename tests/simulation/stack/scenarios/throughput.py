"""Simulated write throughput on 3 to 32 nodes: `python -m tests.simulation.stack.scenarios.throughput`.

Each node's log writes entries at a fixed rate, and nothing else limits it: CPU time, the network's bandwidth and the
stores are free. The rate is very low, to keep a run short, so only the ratios between the sizes are meaningful. The
cluster places its shards itself, and each caller puts values at uniformly random shards, one after the other.
"""

import argparse
import asyncio
import json
import sys
from collections.abc import Callable
from dataclasses import asdict, dataclass
from random import Random

from ostraka_server.base.config import Placement
from tests.simulation.stack.helpers.placement import sharded
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient, run
from tests.simulation.stack.simulator.host import Host

NODES = 3, 6, 12, 24, 32
SHARDS, REPLICAS = 32, 3
DISK_BYTES_PER_S, VALUE_BYTES = 50 * 1024, 1024
CALLERS_PER_NODE = 6
WARM_UP_S, MEASURED_S = 1.0, 4.0


@dataclass(frozen=True, slots=True)
class Result:
    """The throughput of one cluster size, and the number of shards on its busiest node."""

    nodes: int
    puts_per_s: float
    replicas_max: int


def measure(nodes: int, shards: int = SHARDS, seed: int = 1) -> Result:
    """Form a cluster, let it place its shards, and count its puts while its disks are saturated."""
    results, keys = [], [f"key {number:03}" for number in range(shards)]

    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, keys[1:])
        await asyncio.gather(*(client.put(key, "") for key in keys))  # This opens the client's sessions.
        for host in cluster.nodes:
            host.disk.transfer_s = meter(host)
        start = cluster.now + WARM_UP_S
        callers = (Random(f"{seed} caller {number}") for number in range(CALLERS_PER_NODE * nodes))
        counts = await asyncio.gather(*(_put(cluster, client, keys, random, start) for random in callers))
        results.append(Result(nodes, sum(counts) / MEASURED_S, max(len(host.stores) - 1 for host in cluster.nodes)))

    run(scenario, seed=seed, size=nodes, placement=Placement(replicas=REPLICAS))
    return results[0]


def meter(host: Host) -> Callable[[], float]:
    """Return a function that returns how long the disk needs for the entries that were logged since its last call."""
    logged = host.up.replicas.driver.sync_bytes
    charged = logged.total

    def transfer_s() -> float:
        nonlocal charged
        before, charged = charged, logged.total
        return (charged - before) / DISK_BYTES_PER_S

    return transfer_s


async def _put(cluster: Cluster, client: SimulatedClient, keys: list[str], random: Random, start: float) -> int:
    """Put values until the measurement ends, and return the number that were acknowledged during it."""
    count = 0
    while cluster.now < start + MEASURED_S:
        await client.put(random.choice(keys), bytes(VALUE_BYTES))
        count += start <= cluster.now < start + MEASURED_S
    return count


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.stack.scenarios.throughput", description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=NODES, metavar="N", help="the sizes of the clusters")
    parser.add_argument("--seed", type=int, default=1, help="the seed of all runs")
    options = parser.parse_args()
    results = []
    for nodes in options.nodes:
        results.append(result := measure(nodes, seed=options.seed))
        ratio = result.puts_per_s / results[0].puts_per_s
        sys.stdout.write(f"{nodes:2} nodes: {result.puts_per_s:6.1f} puts/s, {ratio:4.1f} times the first size\n")
    model = {"shards": SHARDS, "replicas": REPLICAS, "disk_bytes_per_s": DISK_BYTES_PER_S, "value_bytes": VALUE_BYTES}
    sys.stdout.write(json.dumps({**model, "results": [asdict(each) for each in results]}) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
