"""Compares Ostraka with etcd for programs that send one RPC per request, with 1 and with 100 callers.

The same Go program sends puts or linearizable gets to three nodes of each system: to etcd, to Ostraka's etcd API, and
to Ostraka's own API with each of its RPC engines. Every put is synced. The systems alternate under each load, so that
other activity on the machine affects all alike. Figures are medians of the rounds, and of the ratios within each round.
"""

from __future__ import annotations

import json
import statistics
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from bench import clusters, comparison, machine
from bench.clusters import Cluster
from bench.cost import cpu_s
from bench.trial import Trial

ETCD, ETCD_API, NATIVE, GRPCIO = "etcd", "etcd API", "native", "grpcio"

COMPARED = (ETCD_API, ETCD), (NATIVE, ETCD), (NATIVE, GRPCIO)
"""The pairs of systems whose throughput is divided."""

LOADS = {
    "Puts, 1 caller": Trial("put", 1),
    "Gets, 1 caller": Trial("get", 1),
    "Puts, 100 callers": Trial("put", 100),
    "Gets, 100 callers": Trial("get", 100),
}


class Run(NamedTuple):
    """The figures of one system in one round."""

    requests_per_s: float
    p99_ms: float
    nodes_us: float
    """The CPU time per request, summed over the three nodes."""
    errors: int


def measure(cluster: Cluster, trial: Trial) -> Run:
    """Run a load without a warm-up, so that the CPU time and the count of requests cover the same period."""
    before_s = sum(map(cpu_s, cluster.pids))
    figures = cluster.run(replace(trial, warm_up_seconds=0.0), "--no-fill")
    used_s = sum(map(cpu_s, cluster.pids)) - before_s
    requests = figures.operations_per_s * trial.seconds
    return Run(figures.operations_per_s, figures.p99_ms, 1e6 * used_s / requests, figures.errors)


def compare(systems: dict[str, Cluster], trial: Trial, rounds: int) -> dict[str, object]:
    """Return the figures of all systems under one load."""
    runs: dict[str, list[Run]] = {name: [] for name in systems}
    for number in range(rounds):
        for name in systems if number % 2 else reversed(systems):
            runs[name].append(measure(systems[name], trial))
    figures: dict[str, object] = {}
    for name, own in runs.items():
        figures[f"{name}, requests/s"] = round(statistics.median(run.requests_per_s for run in own))
        figures[f"{name}, p99 ms"] = round(statistics.median(run.p99_ms for run in own), 1)
        figures[f"{name}, nodes us"] = round(statistics.median(run.nodes_us for run in own))
        figures[f"{name}, errors"] = sum(run.errors for run in own)
    for name, base in COMPARED:
        pairs = zip(runs[base], runs[name], strict=True)
        rates = comparison.Rates([(theirs.requests_per_s, ours.requests_per_s) for theirs, ours in pairs])
        figures |= {f"{name} to {base}, ratio": rates.ratio, f"{name} to {base}, ratios": rates.ratios}
    return figures


def main() -> None:
    parser = comparison.parser("unary", __doc__, rounds=5, seconds=2.0)
    parser.add_argument("--directory", type=Path, default=Path("build"), help="a directory on the disk to measure")
    options = parser.parse_args()
    print(machine.describe(), file=sys.stderr)
    etcd = clusters.etcd()
    native = replace(clusters.ostraka(), load=[*etcd.load, "--system=ostraka"])
    kinds = {ETCD: etcd, ETCD_API: clusters.etcd_api(etcd.load), NATIVE: native, GRPCIO: clusters.with_grpcio(native)}
    with ExitStack() as stack:
        systems = {name: stack.enter_context(clusters.temporary(of, options.directory)) for name, of in kinds.items()}
        for cluster in systems.values():  # A run of gets first puts every key.
            cluster.run(Trial("get", seconds=1.0, warm_up_seconds=0.0))
        figures: dict[str, object] = {"etcd version": systems[ETCD].etcd_version()}
        for load, trial in LOADS.items():
            print(f"measuring {load.lower()}", file=sys.stderr)
            found = compare(systems, replace(trial, seconds=options.seconds), options.rounds)
            figures |= {f"{load}, {name}": figure for name, figure in found.items()}
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
