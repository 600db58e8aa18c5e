"""Compares the CPU time per request, or with --rates the throughput, of this checkout with that of another commit.

Two three-node clusters run the same load in alternating rounds, so that other activity on the machine affects both
alike. The result is the median of the ratios within each round. The other version is a checkout or a wheel:

    git worktree add ../before COMMIT
    .venv/bin/python -m bench.paired ../before

With --keys, each version loads the keys once, in random order. Its data is kept in build/, and every run starts from a
copy. The versions cannot share that data, because their nodes would have the same identities.
"""

import argparse
import asyncio
import itertools
import random
import resource
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from bench import clusters, comparison, machine
from bench.clusters import Cluster, System
from bench.comparison import RATE, Sample
from bench.operations import settle
from bench.options import count
from bench.requests import key_name
from bench.trial import Trial
from ostraka.aio import Client

LOADING_TIMEOUT_S = 600


def main() -> None:
    options = _options()
    print(machine.describe(), file=sys.stderr)
    other = clusters.other_version(options.other)
    own_data = other_data = None
    if options.keys:
        own_data = _loaded(clusters.ostraka(), "here", options.keys)
        other_data = _loaded(other, f"there-{options.other.name}", options.keys)

    with _started(clusters.ostraka(), own_data) as here, _started(other, other_data) as there:
        rate = partial(_rate, is_filled=bool(options.keys))
        figure, measure = (RATE, rate) if options.rates else ("us", cost)
        for operation, callers in itertools.product(options.operations, options.callers):
            name = f"{operation} x {callers}"
            trial = Trial(operation, callers, options.seconds, keys=options.keys or Trial().keys)
            rounds = comparison.alternate(name, {"here": here, "there": there}, partial(measure, trial), options.rounds)
            ratios = comparison.ratios(rounds, "here", "there", figure)
            print(f"{name}, here divided by there: {comparison.spread(ratios)}", flush=True)


def _loaded(system: System, version: str, keys: int) -> Path:
    """Return the data directory of a stopped cluster that has the keys. It is created on first use."""
    kept = clusters.BUILD / f"paired-{version}-{keys}"
    if not kept.exists():
        print(f"Loading {keys:,} keys into {kept}", file=sys.stderr)
        clusters.BUILD.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=clusters.BUILD) as directory:
            with clusters.running(system, Path(directory)) as cluster:
                asyncio.run(_fill(cluster, keys))
            cluster.data.rename(kept)
    return kept


async def _fill(cluster: Cluster, keys: int) -> None:
    value = bytes(Trial().value_bytes)
    items = ((key_name(number), value) for number in random.sample(range(keys), keys))
    async with Client(cluster.endpoints, timeout=LOADING_TIMEOUT_S) as client:
        await client.put_many(items)


@contextmanager
def _started(system: System, data: Path | None) -> Iterator[Cluster]:
    """Run a temporary cluster, which is empty or has a copy of `data`."""
    clusters.BUILD.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=clusters.BUILD, prefix="ostraka-bench-") as directory:
        if data is not None:
            shutil.copytree(data, Path(directory, "data"))
        with clusters.running(system, Path(directory)) as cluster:
            if data is not None:
                settle(cluster)  # The nodes verify their stores after a start.
            yield cluster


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


def _rate(trial: Trial, cluster: Cluster, *, is_filled: bool) -> Sample:
    # With the same seed, each round would find the keys of the previous one in the nodes' caches.
    options = ["--no-fill", f"--seed={random.getrandbits(32)}"] if is_filled else []
    return {RATE: cluster.run(trial, *options).operations_per_s}


def _options() -> argparse.Namespace:
    parser = comparison.parser("paired", __doc__, rounds=10, seconds=4.0)
    parser.add_argument("other", type=Path, help="the other checkout, or a wheel")
    parser.add_argument("--rates", action="store_true", help="compare throughput instead of CPU time")
    parser.add_argument("--operations", nargs="+", default=["put", "get"], help="(default: put get)")
    parser.add_argument("--callers", nargs="+", type=int, default=[100, 500], help="(default: 100 500)")
    parser.add_argument("--keys", type=count, help="start with this many keys, and use all of them")
    return parser.parse_args()


if __name__ == "__main__":
    main()
