"""Compares the watches of Ostraka's asyncio SDK with those of etcd and aetcd: their latency, and their event rate.

For the latency, one caller puts a key at the leader, and waits for its event from the leader or from a follower. For
the rate, 100 watchers share one client and one follower, and each of them receives every put. The same Go program puts
keys to either system as fast as it can.
"""

import statistics
from contextlib import AbstractContextManager
from functools import partial

from bench import client_process, clusters, comparison
from bench.client_process import ClientProcess
from bench.clusters import Cluster
from bench.comparison import ETCD, OSTRAKA, P50, RATE, Sample
from bench.trial import Trial
from bench.watch_clients import WARM_UP_S

LIBRARIES = {"ostraka": "ostraka.aio", "etcd": "aetcd"}
WATCHERS = 100
AT_LEADER = "Latency at the leader"
AT_FOLLOWER = "Latency at a follower"
FAN_OUT = f"{WATCHERS} watchers"


def latency(cluster: Cluster, *, at_follower: bool, seconds: float) -> Sample:
    """Return the median time from the start of a put to its event."""
    leader, follower = cluster.leader_and_follower()
    with _watching(cluster, "latency", follower if at_follower else leader, leader, seconds) as process:
        return {P50: 1000 * statistics.median(process.receive(seconds))}


def rate(cluster: Cluster, *, seconds: float) -> Sample:
    """Return the events per second of all watchers together, and the puts per second meanwhile."""
    with _watching(cluster, "rate", cluster.leader_and_follower()[1], WATCHERS, seconds) as process:
        process.receive()  # The watches have started.
        load = cluster.run(Trial(seconds=seconds + WARM_UP_S / 2, warm_up_seconds=WARM_UP_S))
        return {RATE: process.receive(seconds), "puts per s": load.operations_per_s}


def _watching(cluster: Cluster, *arguments: object) -> AbstractContextManager[ClientProcess]:
    return client_process.started(cluster, "bench.watch_clients", LIBRARIES[cluster.system.name], *arguments)


def main() -> None:
    options = comparison.parser("watches", __doc__, rounds=5, seconds=4.0).parse_args()
    measurements = {
        AT_LEADER: partial(latency, at_follower=False, seconds=options.seconds),
        AT_FOLLOWER: partial(latency, at_follower=True, seconds=options.seconds),
        FAN_OUT: partial(rate, seconds=options.seconds),
    }
    with (
        clusters.temporary(clusters.flushing_often(clusters.called_from_go())) as ostraka,
        clusters.temporary(clusters.etcd()) as etcd,
    ):
        loads = {
            name: comparison.alternate(name, {OSTRAKA: ostraka, ETCD: etcd}, measure, options.rounds)
            for name, measure in measurements.items()
        }
        comparison.publish(options, loads, {ETCD: etcd.etcd_version()})


if __name__ == "__main__":
    main()
