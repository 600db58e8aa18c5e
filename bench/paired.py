"""Compares the CPU time per request, or with --rates the throughput, of this checkout with that of another commit.

Two three-node clusters run the same load in alternating rounds, so that other activity on the machine affects both
alike. The result is the median of the ratios within each round. The other commit needs a checkout with its own .venv:

    git worktree add ../before COMMIT && make -C ../before venv
    .venv/bin/python -m bench.paired ../before
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import sys
from functools import partial
from pathlib import Path

from bench import clusters, comparison, machine
from bench.clusters import Cluster
from bench.cost import measure
from bench.trial import Trial


def main() -> None:
    options = _options()
    print(machine.describe(), file=sys.stderr)
    with clusters.temporary() as here, clusters.temporary(clusters.ostraka(options.other)) as there:
        unit = "requests/s" if options.rates else "CPU microseconds per request, client and nodes"
        print(f"{'':14}{'here':>10}{'there':>10}{'ratio':>8}  ({unit}; lowest and highest ratio)")
        for operation, callers in itertools.product(options.operations, options.callers):
            figure = partial(_rate if options.rates else _cost, Trial(operation, callers, options.seconds))
            pairs = comparison.alternate(here, there, figure, options.rounds)
            ratios = sorted(one / other for one, other in pairs)
            ours, theirs = (statistics.median(each) for each in zip(*pairs, strict=True))
            name = f"{operation} x {callers}"
            print(
                f"{name:14}{ours:10.1f}{theirs:10.1f}{statistics.median(ratios):8.3f}"
                f"  {ratios[0]:.3f} to {ratios[-1]:.3f}",
                flush=True,
            )


def _cost(trial: Trial, cluster: Cluster) -> float:
    return sum(measure(cluster, trial.operation, trial.seconds, trial.callers))


def _rate(trial: Trial, cluster: Cluster) -> float:
    return cluster.run(trial).operations_per_s


def _options() -> argparse.Namespace:
    parser = comparison.parser("paired", __doc__, rounds=10, seconds=4.0)
    parser.add_argument("other", type=Path, help="the other checkout")
    parser.add_argument("--rates", action="store_true", help="compare throughput instead of CPU time")
    parser.add_argument("--operations", nargs="+", default=["put", "get"], help="(default: put get)")
    parser.add_argument("--callers", nargs="+", type=int, default=[100, 500], help="(default: 100 500)")
    options = parser.parse_args()
    options.other = options.other.resolve()
    if not (options.other / ".venv" / "bin" / "ostraka").exists():
        parser.error(f"{options.other} has no .venv: make -C {options.other} venv")
    return options


if __name__ == "__main__":
    main()
