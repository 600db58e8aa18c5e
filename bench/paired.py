"""Compares the CPU time per request, or with --rates the throughput, of this checkout with that of another commit.

Two three-node clusters run the same load in alternating rounds, so that other activity on the machine affects both
alike. The result is the median of the ratios within each round. The other version is a checkout or a wheel:

    git worktree add ../before COMMIT
    .venv/bin/python -m bench.paired ../before
"""

from __future__ import annotations

import argparse
import itertools
import resource
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

from bench import clusters, comparison, machine
from bench.clusters import Cluster
from bench.comparison import RATE, Sample
from bench.trial import Trial


def main() -> None:
    options = _options()
    print(machine.describe(), file=sys.stderr)
    with clusters.temporary() as here, clusters.temporary(clusters.other_version(options.other)) as there:
        figure, measure = (RATE, _rate) if options.rates else ("us", cost)
        for operation, callers in itertools.product(options.operations, options.callers):
            name = f"{operation} x {callers}"
            trial = Trial(operation, callers, options.seconds)
            rounds = comparison.alternate(name, {"here": here, "there": there}, partial(measure, trial), options.rounds)
            ratios = comparison.ratios(rounds, "here", "there", figure)
            print(f"{name}, here divided by there: {comparison.spread(ratios)}", flush=True)


def cost(trial: Trial, cluster: Cluster) -> Sample:
    """Return the CPU time per request in microseconds: of the client and the nodes, and of the nodes alone."""
    _, startup_s = _run(cluster, Trial(trial.operation, 1, 0.1, warm_up_seconds=0.0))
    before_s = cluster.cpu_s()
    requests, client_s = _run(cluster, replace(trial, warm_up_seconds=0.0))
    nodes_s = cluster.cpu_s() - before_s
    return {"us": 1e6 * (client_s - startup_s + nodes_s) / requests, "nodes us": 1e6 * nodes_s / requests}


def _run(cluster: Cluster, trial: Trial) -> tuple[float, float]:
    """Return the number of successful requests, and the load generator's CPU time in seconds."""
    before_s = _children_s()
    return cluster.run(trial, "--no-fill").operations_per_s * trial.seconds, _children_s() - before_s


def _children_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _rate(trial: Trial, cluster: Cluster) -> Sample:
    return {RATE: cluster.run(trial).operations_per_s}


def _options() -> argparse.Namespace:
    parser = comparison.parser("paired", __doc__, rounds=10, seconds=4.0)
    parser.add_argument("other", type=Path, help="the other checkout, or a wheel")
    parser.add_argument("--rates", action="store_true", help="compare throughput instead of CPU time")
    parser.add_argument("--operations", nargs="+", default=["put", "get"], help="(default: put get)")
    parser.add_argument("--callers", nargs="+", type=int, default=[100, 500], help="(default: 100 500)")
    return parser.parse_args()


if __name__ == "__main__":
    main()
