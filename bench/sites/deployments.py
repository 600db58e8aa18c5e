"""Compares puts and gets with etcd in three emulated zones or regions, for three sizes of values. Needs root.

The client is at the leaders' site. One caller measures the latency of puts, of gets in rotation over all three nodes,
and of gets at the nearest node. Then many callers measure the rate of puts for --seconds.
"""

import time
from functools import partial

from bench import comparison
from bench.clusters import SHORT_FLUSH_INTERVAL_MS
from bench.comparison import Sample
from bench.sites import clusters, deployment_client
from bench.sites.clusters import Cluster
from bench.sites.network import HOME, Link

LINKS = {"Zones, 2 ms": Link(2), "Regions, 40 ms": Link(40)}
VALUE_BYTES = {"128 bytes": 128, "4 kB": 4000, "50 kB": 50_000}
CALLERS = 100

_IDLE_S = 0.25
_IDLE_CPU_S = 0.05
"""A cluster that uses less CPU time than this within _IDLE_S has finished its writes."""


def load_name(distance: str, size: str) -> str:
    return f"{distance}, {size}"


def measure(value_bytes: int, seconds: float, cluster: Cluster) -> Sample:
    """Return the latencies of one caller, and the put rate of CALLERS."""
    with cluster.client(HOME, deployment_client.__name__, CALLERS, value_bytes, seconds) as client:
        client.receive()
        client.send()
        figures: Sample = client.receive(2 * seconds)

    _wait_until_idle(cluster)
    return figures


def _wait_until_idle(cluster: Cluster) -> None:
    """Wait for at most 2 s, so that the deferred work of one system does not add to the latencies of the other."""
    for _ in range(int(2 / _IDLE_S)):
        before_s = cluster.cpu_s()
        time.sleep(_IDLE_S)
        if cluster.cpu_s() - before_s < _IDLE_CPU_S:
            return


def main() -> None:
    parser = comparison.parser("sites.deployments", __doc__, rounds=3, seconds=3.0)
    clusters.add_options(parser)
    options = parser.parse_args()

    loads = {}
    for distance, link in LINKS.items():
        with clusters.running(link, options, f"--store-flush-interval-ms={SHORT_FLUSH_INTERVAL_MS}") as sides:
            for size, value_bytes in VALUE_BYTES.items():
                name = load_name(distance, size)
                run = partial(measure, value_bytes, options.seconds)
                loads[name] = comparison.alternate(name, sides, run, options.rounds)
    comparison.publish(options, loads, clusters.versions(options))


if __name__ == "__main__":
    main()
