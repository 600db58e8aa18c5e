"""Measures what snapshots of several shards cost readers, writers and the nodes that serve caches.

To compare with another commit, pass its checkout, which must run with the packages of this one:

    git worktree add ../before COMMIT
    .venv/bin/python -m bench.snapshots ../before
"""

import argparse
import asyncio
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path

from bench import machine
from ostraka.aio import Client
from ostraka.testing import Cluster
from ostraka.txn import Increment

ROOT = Path(__file__).parent.parent
SHARDS = "r/a", "r/b", "r/c", "r/d"
KEYS_PER_SHARD = 25
WRITERS = 4
ROUNDS = 3
CACHES = 500
CACHE_CLIENTS = 10
CACHED = "r/a/~", "r/b/!~"
"""A range that spans two shards, and has only the keys that the writer of the caches puts."""
CACHED_KEYS = "r/a/~1", "r/b/!1"
SLOW_SYNCS = """
import os, time
sync = os.fdatasync
os.fdatasync = lambda descriptor: (time.sleep(0.015), sync(descriptor))[1]
"""

type Figures = dict[str, float]


def _key_in(shard: str) -> str:
    return f"{shard}/{random.randrange(KEYS_PER_SHARD):02}"


async def _repeat(call: Callable[[], Awaitable[object]], seconds: float) -> list[float]:
    """Repeat a call, and return its latencies."""
    latencies = []
    ends_at = time.monotonic() + seconds
    while (began := time.monotonic()) < ends_at:
        await call()
        latencies.append(time.monotonic() - began)
    return latencies


async def ranges(cluster: Cluster, seconds: float) -> Figures:
    """Measure a range over four quiet shards, and transfers with and without such a range in a loop."""
    async with cluster.aio_client(timeout=20) as reader, cluster.aio_client(timeout=20) as writer:
        await writer.put_many({f"{shard}/{number:02}": "0" for shard in SHARDS for number in range(KEYS_PER_SHARD)})
        totals = []

        async def read() -> None:
            totals.append(sum([int(row.value) async for row in reader.range(prefix="r/")]))

        async def transfer() -> None:
            source, target = map(_key_in, random.sample(SHARDS, 2))
            await writer.txn(then=[Increment(source, -1), Increment(target, 1)])

        async def transfers() -> int:
            return sum(map(len, await asyncio.gather(*(_repeat(transfer, seconds) for _ in range(WRITERS)))))

        await asyncio.gather(transfers(), _repeat(read, seconds))  # This warms the connections up.
        quiet = await _repeat(read, seconds)
        alone = beside = 0
        busy = []
        for _ in range(ROUNDS):
            alone += await transfers()
            count, latencies = await asyncio.gather(transfers(), _repeat(read, seconds))
            beside += count
            busy += latencies

    return {
        "range over quiet shards, ms": 1000 * statistics.median(quiet),
        "range during transfers, ms": 1000 * statistics.median(busy),
        "ranges with a wrong total": sum(map(bool, totals)),
        "writers beside a range / alone": beside / alone,
    }


async def caches(cluster: Cluster, seconds: float) -> Figures:
    """Measure the nodes' CPU time while many caches follow steady puts to two shards."""
    async with AsyncExitStack() as stack:
        clients: list[Client] = [
            await stack.enter_async_context(cluster.aio_client(timeout=20)) for _ in range(1 + CACHE_CLIENTS)
        ]
        writer = clients.pop()
        copies = [await clients[number % CACHE_CLIENTS].cache(*CACHED) for number in range(CACHES)]

        figures = {}
        for rate in (2, 20):
            cpu_before_s = machine.tree_cpu_s(os.getpid()) - time.process_time()
            puts = round(2 * seconds * rate)
            for number in range(puts):
                key = CACHED_KEYS[number % 2]
                value = f"{rate} {number}".encode()
                await asyncio.gather(writer.put(key, value), asyncio.sleep(1 / rate))
            while any(copy.get(key) != value for copy in copies):
                await asyncio.sleep(0.01)
            cpu_s = machine.tree_cpu_s(os.getpid()) - time.process_time() - cpu_before_s
            figures[f"{CACHES} caches, {rate} puts/s: CPU ms per put"] = 1000 * cpu_s / puts
    return figures


def _figures_of(checkout: Path, options: argparse.Namespace) -> Figures:
    """Measure the SDK and the server of a checkout in a new process, with syncs of 15 ms."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "sitecustomize.py").write_text(SLOW_SYNCS)
        paths = directory, checkout / "client", checkout / "server"
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, paths))}
        command = [sys.executable, "-m", "bench.snapshots", "--json", f"--seconds={options.seconds}"]
        figures: Figures = json.loads(subprocess.check_output(command, cwd=ROOT, env=environment))
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other", nargs="?", type=Path, help="a checkout to compare with")
    parser.add_argument("--seconds", type=float, default=2.0, help="the duration of each phase")
    parser.add_argument("--rounds", type=int, default=3, help="the runs of each checkout, which take turns")
    parser.add_argument("--json", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()

    if options.json:
        with Cluster(split_at=SHARDS[1:]) as cluster:
            figures = asyncio.run(ranges(cluster, options.seconds)) | asyncio.run(caches(cluster, options.seconds))
        print(json.dumps(figures))
        return

    checkouts = [ROOT] if options.other is None else [ROOT, options.other]
    rounds = [[_figures_of(checkout, options) for checkout in checkouts] for _ in range(options.rounds)]
    print(f"{'Median':44}{'here':>10}{'other' if options.other else '':>10}")
    for name in rounds[0][0]:
        medians = [statistics.median(figures[name] for figures in runs) for runs in zip(*rounds, strict=True)]
        print(f"{name:44}" + "".join(f"{median:10.2f}" for median in medians))


if __name__ == "__main__":
    main()
