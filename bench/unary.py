"""Compares Ostraka with etcd for programs that send one RPC per request, with 1 and with 100 callers.

The same Go program sends puts or linearizable gets to three nodes of each system: to etcd, to Ostraka's etcd API, and
to Ostraka's native API. Every put is synced. A request that fails does not count.
"""

from contextlib import ExitStack
from functools import partial

from bench import clusters, comparison
from bench.clusters import Cluster
from bench.comparison import ETCD, P99, RATE, Sample
from bench.trial import Trial

ETCD_API = "etcd API"
NATIVE = "native API"

LOADS = {
    "Put, 1 caller": ("put", 1),
    "Get, 1 caller": ("get", 1),
    "Put, 100 callers": ("put", 100),
    "Get, 100 callers": ("get", 100),
}


def measure(trial: Trial, cluster: Cluster) -> Sample:
    """Run a load. The CPU time covers the warm-up too, whose requests are estimated from the measured rate."""
    before_s = cluster.cpu_s()
    figures = cluster.run(trial, "--no-fill")
    requests = figures.operations_per_s * (trial.warm_up_seconds + trial.seconds)
    nodes_us = 1e6 * (cluster.cpu_s() - before_s) / requests
    return {RATE: figures.operations_per_s, P99: figures.p99_ms, "nodes us": nodes_us, "errors": figures.errors}


def main() -> None:
    options = comparison.parser("unary", __doc__, rounds=5, seconds=4.0).parse_args()
    etcd = clusters.etcd()
    systems = {
        ETCD: etcd,
        ETCD_API: clusters.flushing_often(clusters.etcd_api(etcd.load)),
        NATIVE: clusters.flushing_often(clusters.called_from_go()),
    }
    with ExitStack() as stack:
        sides = {name: stack.enter_context(clusters.temporary(system)) for name, system in systems.items()}
        for cluster in sides.values():  # A run of gets first puts every key.
            cluster.run(Trial("get", seconds=0.5, warm_up_seconds=0.0))
        loads = {}
        for name, (operation, callers) in LOADS.items():
            trial = Trial(operation, callers, options.seconds, comparison.WARM_UP_S)
            loads[name] = comparison.alternate(name, sides, partial(measure, trial), options.rounds)
        comparison.publish(options, loads, {ETCD: sides[ETCD].etcd_version()})


if __name__ == "__main__":
    main()
