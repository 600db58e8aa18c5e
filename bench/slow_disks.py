"""Measures the longest wait of puts and gets while the leader's disk stalls, in Ostraka and in etcd. It needs `cc`.

Both clusters have three nodes and default settings, and each run starts a new one. The same client sends a put and a
linearizable get every 10 ms, to all nodes in rotation, without waiting for earlier requests or repeating any.

With --rates, it instead compares the put rate with that of another version of Ostraka while all disks are slow:

    .venv/bin/python -m bench.slow_disks --rates ../before

Keep such rounds as long as the flush interval of 10 s. A shorter one is much slower if it meets the stores' flushes.
"""

import argparse
import asyncio
import random
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager
from dataclasses import replace
from functools import partial
from itertools import cycle
from math import ceil
from pathlib import Path
from typing import NamedTuple

import grpc

from bench import clusters, comparison, probe
from bench.clusters import Cluster, System
from bench.comparison import ETCD, OSTRAKA, P99, RATE, Sample
from ostraka.aio import Client

LONGEST = {"put": "longest put ms", "get": "longest get ms"}
FAILED = "failed"
INTERVAL_S = 0.01
TIMEOUT_S = 20.0
BALANCED_WITHIN_S = 300.0
VALUE = bytes(128)


class Disk(NamedTuple):
    """How a disk delays its syncs. All times are in milliseconds."""

    stall: int = 0
    period: int = 1
    usual: int = 0
    rare: int = 0
    """The duration of 1 % of the syncs."""


LEADERS_DISKS = {
    "Stalls for 1.4 s in every 8 s": Disk(1400, 8000),
    "Stalls for 2.5 s in every 4 s": Disk(2500, 4000),
    "Takes 0.45 s for each sync": Disk(usual=450, rare=450),
    "Stalls once for 6 s": Disk(6000, 1_000_000),
}


class RateLoad(NamedTuple):
    """Callers that put as fast as they can, while all nodes have the same kind of disk."""

    disk: Disk
    callers: int
    shards: int = 1


RATE_LOADS = {
    "Syncs of 2 ms, and 1 % of 50 ms, 8 callers": RateLoad(Disk(usual=2, rare=50), 8),
    "Syncs of 10 ms, 8 callers": RateLoad(Disk(usual=10, rare=10), 8),
    "Syncs of 10 ms, 128 shards, 256 callers": RateLoad(Disk(usual=10, rare=10), 256, 128),
}


class SlowSyncs:
    """Delays the syncs of the clusters that it has wrapped (`slow_syncs.c`)."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._program = directory / "slow_syncs"
        subprocess.run(
            ["cc", "-O2", "-pthread", "-o", self._program, Path(__file__).with_name("slow_syncs.c")], check=True
        )

    def wrap(self, system: System) -> System:
        """Return the system with syncs that can be delayed."""
        prefix = str(self._program), str(self._directory)
        return replace(system, serve=lambda data, port: [*prefix, *system.serve(data, port)])

    @contextmanager
    def delaying(self, pids: Iterable[int], disk: Disk) -> Iterator[None]:
        """Give these processes such a disk until the end of the block. The first stall begins now."""
        now_ms = int(1000 * time.monotonic())
        files = [self._directory / str(pid) for pid in pids]
        for file in files:
            file.write_text(f"{disk.stall} {disk.period} {now_ms} {disk.usual} {disk.rare}")
        try:
            yield
        finally:
            for file in files:
                file.unlink()


async def _longest_waits(cluster: Cluster, syncs: SlowSyncs, disk: Disk, seconds: float) -> Sample:
    figures = dict.fromkeys((*LONGEST.values(), FAILED), 0.0)

    async def call(channel: grpc.aio.Channel, operation: str) -> None:
        began = time.perf_counter()
        has_succeeded = await probe.succeeds(cluster, channel, operation, TIMEOUT_S)
        figures[LONGEST[operation]] = max(figures[LONGEST[operation]], 1000 * (time.perf_counter() - began))
        figures[FAILED] += not has_succeeded

    await probe.until_all_serve(cluster)
    leader = cluster.pid_of(cluster.leader())
    async with AsyncExitStack() as stack:
        channels = [await stack.enter_async_context(probe.connect(each)) for each in cluster.endpoints.split(",")]
        for channel in 30 * channels:
            await probe.succeeds(cluster, channel, "put")

        with syncs.delaying([leader], disk):
            end = time.perf_counter() + seconds
            rotation = cycle(channels)
            async with asyncio.TaskGroup() as tasks:
                while time.perf_counter() < end:
                    for operation in LONGEST:
                        tasks.create_task(call(next(rotation), operation))
                    await asyncio.sleep(INTERVAL_S)
    return figures


def _measure_waits(syncs: SlowSyncs, disk: Disk, seconds: float, system: System) -> Sample:
    # A node whose disk was slow in an earlier run would not be allowed to take over.
    with clusters.temporary(syncs.wrap(system)) as cluster:
        return asyncio.run(_longest_waits(cluster, syncs, disk, seconds))


def _compare_waits(syncs: SlowSyncs, options: argparse.Namespace) -> None:
    systems = {OSTRAKA: clusters.ostraka(), ETCD: clusters.etcd()}
    loads = {
        name: comparison.alternate(name, systems, partial(_measure_waits, syncs, disk, options.seconds), options.rounds)
        for name, disk in LEADERS_DISKS.items()
    }
    with clusters.temporary(systems[ETCD]) as etcd:
        comparison.publish(options, loads, {ETCD: etcd.etcd_version()})


async def _split(cluster: Cluster, shards: int) -> None:
    async with Client(cluster.endpoints, timeout=60) as client:
        for shard in range(1, shards):
            await client.split(f"{shard:03}")


async def _until_balanced(cluster: Cluster) -> None:
    """Wait until the nodes lead equally many shards. The rate depends on that, and one leader moves per second."""
    async with asyncio.timeout(BALANCED_WITHIN_S), Client(cluster.endpoints, timeout=TIMEOUT_S) as client:
        while True:
            shards = (await client.shards()).shards
            led = Counter(shard.leader_node for shard in shards)
            if "" not in led and max(led.values()) <= ceil(len(shards) / len(cluster.pids)):
                return
            await asyncio.sleep(1.0)


async def _put_rate(cluster: Cluster, load: RateLoad, seconds: float) -> Sample:
    async def put(caller: int) -> None:
        await client.put(f"{caller % load.shards:03}/{random.randrange(1000)}", VALUE)

    async with Client(cluster.endpoints, timeout=TIMEOUT_S) as client:
        await asyncio.gather(*map(put, range(load.callers)))  # This registers the client's sessions.
        return await comparison.closed_loop(put, load.callers, seconds)


def _measure_rate(syncs: SlowSyncs, load: RateLoad, seconds: float, cluster: Cluster) -> Sample:
    with syncs.delaying(cluster.pids, load.disk):
        return asyncio.run(_put_rate(cluster, load, seconds))


def _compare_rates(syncs: SlowSyncs, options: argparse.Namespace) -> None:
    other = clusters.other_version(Path(options.rates))
    with clusters.temporary(syncs.wrap(clusters.ostraka())) as here, clusters.temporary(syncs.wrap(other)) as there:
        for name, load in RATE_LOADS.items():
            for cluster in (here, there):
                asyncio.run(_split(cluster, load.shards))
            for cluster in (here, there):
                asyncio.run(_until_balanced(cluster))

            measure = partial(_measure_rate, syncs, load, options.seconds)
            rounds = comparison.alternate(name, {"here": here, "there": there}, measure, options.rounds)
            for figure in (RATE, P99):
                ratios = comparison.ratios(rounds, "here", "there", figure)
                print(f"{name}, {figure}, here divided by there: {comparison.spread(ratios)}", flush=True)


def main() -> None:
    parser = comparison.parser("slow_disks", __doc__, rounds=2, seconds=10.0)
    parser.add_argument("--rates", metavar="OTHER", help="compare the put rate with this checkout or wheel")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        syncs = SlowSyncs(Path(directory))
        if options.rates:
            _compare_rates(syncs, options)
        else:
            _compare_waits(syncs, options)


if __name__ == "__main__":
    main()
