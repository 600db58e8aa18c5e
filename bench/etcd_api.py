"""Compares Ostraka's etcd API with etcd itself, for puts and linearizable gets by 100 callers.

etcd's Go client sends the same requests to three nodes of each system. The systems alternate, so that other activity on
the machine affects both alike. Each pair of figures is the median for Ostraka and the median for etcd. The CPU time is
the sum over the three nodes.
"""

from __future__ import annotations

import json
import statistics
import sys
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from bench import clusters, comparison, machine
from bench.clusters import Cluster
from bench.cost import cpu_s
from bench.trial import Trial

OPERATIONS = ("put", "get")


class Run(NamedTuple):
    """The figures of one system in one round."""

    requests_per_s: float
    p99_ms: float
    nodes_us: float
    errors: int


def measure(cluster: Cluster, trial: Trial) -> Run:
    """Run a load without a warm-up, so that the CPU time and the count of requests cover the same period."""
    before_s = sum(map(cpu_s, cluster.pids))
    figures = cluster.run(replace(trial, warm_up_seconds=0.0), "--no-fill")
    used_s = sum(map(cpu_s, cluster.pids)) - before_s
    requests = figures.operations_per_s * trial.seconds
    return Run(figures.operations_per_s, figures.p99_ms, 1e6 * used_s / requests, figures.errors)


def summarize(rounds: list[tuple[Run, Run]]) -> dict[str, object]:
    """Return the figures of one operation, from the runs of Ostraka and etcd in each round."""
    systems = list(zip(*rounds, strict=True))
    ratios = [ours.requests_per_s / theirs.requests_per_s for ours, theirs in rounds]
    return {
        "ratio": round(statistics.median(ratios), 2),
        "ratios": [round(ratio, 2) for ratio in ratios],
        "requests/s": [round(statistics.median(run.requests_per_s for run in runs)) for runs in systems],
        "p99 ms": [round(statistics.median(run.p99_ms for run in runs), 1) for runs in systems],
        "nodes us": [round(statistics.median(run.nodes_us for run in runs)) for runs in systems],
        "errors": [sum(run.errors for run in runs) for runs in systems],
    }


def compare(ostraka: Cluster, etcd: Cluster, trial: Trial, rounds: int) -> dict[str, object]:
    """Measure one operation on both systems."""
    return summarize(comparison.alternate(ostraka, etcd, lambda cluster: measure(cluster, trial), rounds))


def main() -> None:
    parser = comparison.parser("etcd_api", __doc__, rounds=5, seconds=3.5)
    parser.add_argument("--keys", type=int, default=Trial().keys, help="number of keys (default: %(default)s)")
    parser.add_argument("--directory", type=Path, default=Path("build"), help="a directory on the disk to measure")
    options = parser.parse_args()
    print(machine.describe(), file=sys.stderr)
    with (
        clusters.temporary(clusters.etcd(), options.directory) as etcd,
        clusters.temporary(clusters.etcd_api(etcd.system.load), options.directory) as ostraka,
    ):
        for cluster in (ostraka, etcd):
            for operation in OPERATIONS:  # This warms the nodes up, and the run of gets first puts every key.
                cluster.run(Trial(operation, seconds=1.0, warm_up_seconds=0.0, keys=options.keys))
        figures: dict[str, object] = {}
        for operation in OPERATIONS:
            trial = Trial(operation, seconds=options.seconds, keys=options.keys)
            summary = compare(ostraka, etcd, trial, options.rounds)
            figures |= {f"{operation}, {name}": figure for name, figure in summary.items()}
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
