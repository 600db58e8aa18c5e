"""Measures watches: latency and event rate next to etcd, the CPU cost of many watches, and the time of a replay.

The asyncio SDK is compared with aetcd, and the blocking SDK with python-etcd3, in alternating rounds. All watches of
one measurement are sent to one node. For the event rate, that node is a follower, and 100 callers in another process
put as fast as they can: through the SDK for Ostraka, and through the Go client for etcd.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import statistics
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any

import ostraka
from bench import clusters, comparison, cost, machine
from bench.clusters import Cluster
from bench.requests import key_name
from bench.trial import Trial
from bench.watch_clients import LOAD_PREFIX, VALUE, WARM_UP_S
from ostraka.aio import Client

Figures = dict[str, object]

PAIRS = {"asyncio": ("ostraka.aio", "aetcd"), "threads": ("ostraka", "etcd3")}
"""The libraries that are compared, by their style."""
WATCHERS = (1, 100)
COST_CALLERS = (1, 500)
MEASUREMENT_SECONDS_MAX = 120


@dataclass(frozen=True, slots=True)
class Side:
    """A cluster, and the client library that watches it."""

    cluster: Cluster
    library: str

    def leader_and_follower(self) -> tuple[str, str]:
        """Return the endpoints of the current leader and of one follower."""
        leader = self.cluster.leader()
        return leader, next(endpoint for endpoint in self.cluster.endpoints.split(",") if endpoint != leader)

    def latencies_ms(self, *, on_follower: bool, puts: int) -> list[float]:
        """Return the time from each put to its event."""
        leader, follower = self.leader_and_follower()
        with self.watching("latency", follower if on_follower else leader, leader, puts) as process:
            return [1000 * seconds for seconds in _result(process)]

    def rates(self, *, watchers: int, seconds: float) -> tuple[float, float]:
        """Return the events per second of all watchers together, and the puts per second meanwhile."""
        with self.watching("rate", self.leader_and_follower()[1], watchers, seconds) as process:
            load = self.cluster.run(Trial(seconds=seconds + WARM_UP_S / 2, warm_up_seconds=WARM_UP_S))
            return _result(process), load.operations_per_s

    @contextmanager
    def watching(self, *arguments: object) -> Iterator[subprocess.Popen[str]]:
        """Start `bench.watch_clients`, yield its process once its watches have started, and kill it afterwards."""
        command = [sys.executable, "-m", "bench.watch_clients", self.library, *map(str, arguments)]
        with subprocess.Popen(
            command,
            cwd=clusters.ROOT,
            env=self.cluster.python_environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as process:
            assert process.stdout is not None
            try:
                assert process.stdout.readline() == "\n", f"{self.library} could not start its watches"
                yield process
            finally:
                process.kill()


def _result(process: subprocess.Popen[str]) -> Any:
    """Wait for the result of a watching process. A watcher that never gets its event is killed."""
    assert process.stdout is not None
    timer = threading.Timer(MEASUREMENT_SECONDS_MAX, process.kill)
    timer.start()
    try:
        line = process.stdout.readline()
    finally:
        timer.cancel()
    assert line, f"{process.args!r} failed, or had no result within {MEASUREMENT_SECONDS_MAX} s"
    return json.loads(line)


def compare(options: argparse.Namespace) -> Figures:
    """Return the latencies and the rates. Each figure is a list of Ostraka's value and etcd's, or their ratio."""
    figures: Figures = {}
    with clusters.temporary() as our_cluster, clusters.temporary(clusters.etcd()) as their_cluster:
        for style, (our_library, their_library) in PAIRS.items():
            ours, theirs = Side(our_cluster, our_library), Side(their_cluster, their_library)
            for node in ("leader", "follower"):
                measure = partial(Side.latencies_ms, on_follower=node == "follower", puts=options.puts)
                rounds = comparison.alternate(ours, theirs, measure, options.rounds)
                figures |= _named(f"{style}, {node}", summarize_latencies(rounds))
            for watchers in WATCHERS:
                rates = partial(Side.rates, watchers=watchers, seconds=options.seconds)
                pairs = comparison.alternate(ours, theirs, rates, options.rounds)
                figures |= _named(f"{style}, {watchers} watching", summarize_rates(pairs))
    return figures


def summarize_latencies(rounds: list[tuple[list[float], list[float]]]) -> Figures:
    """Return each side's percentiles over all rounds, and the median of the ratios of the rounds' p50 latencies."""
    pooled = [[ms for samples in side for ms in samples] for side in zip(*rounds, strict=True)]
    return {
        "p50 ms": [round(statistics.median(side), 2) for side in pooled],
        "p99 ms": [round(statistics.quantiles(side, n=100, method="inclusive")[98], 1) for side in pooled],
        "ratio": _median_ratio([(statistics.median(ours), statistics.median(theirs)) for ours, theirs in rounds]),
    }


def summarize_rates(rounds: list[tuple[tuple[float, float], tuple[float, float]]]) -> Figures:
    """Return each side's median event rate and put rate, and the median of the ratios of the event rates."""
    events, puts = ([(ours[index], theirs[index]) for ours, theirs in rounds] for index in (0, 1))
    return {"events/s": _medians(events), "puts/s": _medians(puts), "ratio": _median_ratio(events)}


def cost_of_watches(options: argparse.Namespace) -> Figures:
    """Return the CPU time per put of all nodes together, with the watches and on a cluster that has never had one."""

    def nodes_us(callers: int, cluster: Cluster) -> float:
        return sum(cost.measure(cluster, "put", options.seconds, callers)[1:])

    figures: Figures = {"watches": options.watches}
    with clusters.temporary() as watched, clusters.temporary() as unwatched:
        side = Side(watched, "ostraka.aio")
        with side.watching("hold", side.leader_and_follower()[0], options.watches) as process:
            for callers in COST_CALLERS:
                pairs = comparison.alternate(watched, unwatched, partial(nodes_us, callers), options.rounds)
                figures |= _named(f"cost, {callers} calling", {"us": _medians(pairs), "ratio": _median_ratio(pairs)})
            assert process.stdin is not None
            process.stdin.close()
            assert _result(process), "the matching watch received no event"
    return figures


def replay(options: argparse.Namespace) -> Figures:
    """Return the time in which a watch of a whole shard delivers past changes, after all nodes were restarted."""
    with tempfile.TemporaryDirectory(prefix="ostraka-replay-") as directory:
        with clusters.running(clusters.ostraka(), Path(directory)) as cluster:
            cluster.fill(options.keys)
            after, until = asyncio.run(_overwrite(cluster, options.keys, options.changes))
        with (
            clusters.running(clusters.ostraka(), Path(directory)) as cluster,
            ostraka.Client(cluster.endpoints, timeout=30.0) as client,
        ):
            began = perf_counter()
            events = sum(1 for _ in client.watch(prefix=LOAD_PREFIX, after=after, until=until))
            took_s = perf_counter() - began
    assert events == options.changes, f"the replay delivered {events} of {options.changes} changes"
    return _named("replay", {"keys": options.keys, "changes": events, "s": round(took_s, 1)})


async def _overwrite(cluster: Cluster, keys: int, changes: int) -> tuple[ostraka.Position, ostraka.Position]:
    """Put random keys, and return the positions before and after."""
    numbers = iter(random.Random(0).choices(range(keys), k=changes))

    async def call() -> None:
        for number in numbers:  # All callers share this iterator.
            await client.put(key_name(number), VALUE)

    async with Client(cluster.endpoints, timeout=30.0) as client:
        before = await client.position()
        await asyncio.gather(*(call() for _ in range(cost.CALLERS)))
        return before, await client.position()


def _medians(pairs: list[tuple[float, float]]) -> list[int]:
    return [round(statistics.median(side)) for side in zip(*pairs, strict=True)]


def _median_ratio(pairs: list[tuple[float, float]]) -> float:
    return round(statistics.median(first / second for first, second in pairs), 2)


def _named(prefix: str, figures: Figures) -> Figures:
    """Show the figures as progress, and return them with the prefix in their names."""
    print(f"{prefix}: {figures}", file=sys.stderr)
    return {f"{prefix}, {name}": figure for name, figure in figures.items()}


MEASUREMENTS = {"etcd": compare, "cost": cost_of_watches, "replay": replay}


def main() -> None:
    parser = comparison.parser("watches", __doc__, rounds=3, seconds=1.5)
    parser.add_argument("--only", choices=MEASUREMENTS, help="run only one of the measurements")
    for name, default, meaning in (
        ("puts", 100, "number of latency samples in each round"),
        ("watches", 10_000, "number of watches whose cost is measured"),
        ("keys", 1_000_000, "number of keys in the shard that is replayed"),
        ("changes", 100_000, "number of changes that are replayed"),
    ):
        parser.add_argument(f"--{name}", type=int, default=default, help=f"{meaning} (default: %(default)s)")
    options = parser.parse_args()
    print(machine.describe(), file=sys.stderr)
    figures: Figures = {}
    for name in [options.only] if options.only else MEASUREMENTS:
        figures |= MEASUREMENTS[name](options)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
