"""Measures backups and restores, and checks that each restored cluster has the same contents as the source.

The source has three nodes and four shards. It is restored into clusters of one, three and five nodes, in which every
node stores every shard. The times are those of the whole commands, including their startup. For the latencies, an open
loop of puts and gets runs first alone, and then while backups run back to back.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from itertools import islice, takewhile
from pathlib import Path
from random import Random
from time import perf_counter

from bench import machine, processes
from bench.interval import summarize
from bench.placed_cluster import RunningNode, endpoints, key, placed
from bench.workload import Workload
from ostraka.aio import Client

OSTRAKA = str(Path(sys.executable).with_name("ostraka"))
SHARDS = 4
TARGET_SIZES = (1, 3, 5)
VALUE_BYTES = 128
TTL_S = 86_400
TIMEOUT_S = 60
LOAD_RATE_PER_S = 200
LOAD_S_MAX = 3600

_MEASURE = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], stdout=subprocess.DEVNULL, check=True)
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
print(usage.ru_utime + usage.ru_stime, usage.ru_maxrss)
"""
"""A process inherits its parent's peak memory, so each command is started by this small program."""


@dataclass(frozen=True, slots=True)
class Contents:
    """A summary of everything that a restore must reproduce. It shares no code with the backup's own hash."""

    keys: int
    digest: str
    """Covers each key with its value, revisions and version."""
    leases: list[tuple[int, int, int, list[bytes]]]
    """The ID, the TTL, the number of keys and the listed keys of each lease."""


async def fill(client: Client, keys: int) -> None:
    """Write keys with random values. 1 % are written twice, 1 % have a TTL, and ten share a lease across shards."""
    random = Random(keys)

    def items(numbers: range) -> Iterator[tuple[str, bytes]]:
        return ((key(number, SHARDS), random.randbytes(VALUE_BYTES)) for number in numbers)

    await client.put_many(items(range(keys)))
    await client.put_many(items(range(0, keys, 101)))
    await client.put_many(items(range(50, keys, 101)), ttl=TTL_S)
    lease = client.lease(TTL_S)
    await lease.grant(renew=False)
    await client.put_many(items(range(1, 11)), lease=lease)


async def contents(client: Client) -> Contents:
    """Read all keys and leases of a cluster."""
    keys, digest = 0, hashlib.sha256()
    async for row in client.range():
        keys += 1
        digest.update(repr((row.key, row.value, row.create_revision, row.mod_revision, row.version)).encode())
    leases = [(each.lease, each.ttl_ms, each.key_count, sorted(each.keys)) for each in await client.leases()]
    return Contents(keys, digest.hexdigest(), leases)


def measure(keys: int, latency_s: int, file: Path) -> dict[str, float]:
    """Back up a cluster with this many keys, and restore it into each size of cluster. Return the figures."""

    async def read(nodes: Sequence[RunningNode], *, filling: bool = False) -> Contents:
        async with Client(endpoints(nodes), timeout=TIMEOUT_S) as client:
            if filling:
                await fill(client, keys)
            return await contents(client)

    with placed(3, SHARDS) as source:
        expected = asyncio.run(read(source, filling=True))
        figures = _cost("backup", keys, source, "backup", "create", str(file))
        figures["file MiB"] = round(file.stat().st_size / 2**20)
        figures |= _cost("verify", keys, (), "backup", "verify", str(file))
        figures |= _latencies(source, latency_s, file.with_name("under-load.db"))
    for size in TARGET_SIZES:
        with placed(size, 1, replicas=size) as target:
            figures |= _cost(f"restore {size}", keys, target, "restore", str(file))
            if asyncio.run(read(target)) != expected:
                raise SystemExit(f"the keys or leases that were restored into {size} nodes differ from the source")
    return figures


def _run(nodes: Sequence[RunningNode], *arguments: str) -> tuple[float, float]:
    """Run `ostraka`, and return its CPU time in seconds and its peak memory in MiB."""
    command = [OSTRAKA, *([f"--endpoints={','.join(endpoints(nodes))}"] if nodes else []), *arguments]
    cpu_s, peak_kib = subprocess.check_output([sys.executable, "-S", "-c", _MEASURE, *command]).split()
    return float(cpu_s), int(peak_kib) / 1024


def _cost(label: str, keys: int, nodes: Sequence[RunningNode], *arguments: str) -> dict[str, float]:
    def nodes_cpu_s() -> float:
        return sum(node.metrics("process_cpu_seconds_total")[0] for node in nodes)

    cpu_before_s, began = nodes_cpu_s(), perf_counter()
    cpu_s, peak_mib = _run(nodes, *arguments)
    took_s = perf_counter() - began
    return {
        f"{label}, took s": round(took_s, 1),
        f"{label}, keys/s": round(keys / took_s),
        f"{label}, client CPU s": round(cpu_s, 1),
        f"{label}, nodes CPU s": round(nodes_cpu_s() - cpu_before_s, 1),
        f"{label}, peak MiB": round(peak_mib),
    }


def _latencies(nodes: Sequence[RunningNode], seconds: int, file: Path) -> dict[str, float]:
    """Measure another client's latency for at least `seconds` without backups, and then with them."""

    def back_up_repeatedly() -> None:
        began = perf_counter()
        while perf_counter() - began < seconds:
            _run(nodes, "backup", "create", str(file))

    workload = Workload(mix={"put": 1, "get": 1}, keys=1000, rate_per_s=LOAD_RATE_PER_S, seconds=LOAD_S_MAX)
    with closing(processes.run(endpoints(nodes), workload, filling=True)) as intervals, ThreadPoolExecutor() as pool:
        before = summarize(islice(intervals, seconds))
        backups = pool.submit(back_up_repeatedly)
        during = summarize(takewhile(lambda _: not backups.done(), intervals))
        backups.result()
    return {
        "p99 before ms": round(before.p99_ms, 1),
        "p99 during ms": round(during.p99_ms, 1),
        "p99 ratio": round(during.p99_ms / before.p99_ms, 1),
        "errors": during.errors,
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.backup", description=__doc__)
    parser.add_argument(
        "--keys", type=int, nargs="+", default=[100_000, 1_000_000], help="numbers of keys (default: %(default)s)"
    )
    parser.add_argument("--seconds", type=int, default=20, help="length of each latency run (default: %(default)s)")
    options = parser.parse_args()
    print(machine.describe(), file=sys.stderr)
    by_size: dict[str, list[float]] = {"keys": options.keys}
    for keys in options.keys:
        with tempfile.TemporaryDirectory(prefix="ostraka-backup-") as directory:
            figures = measure(keys, options.seconds, Path(directory) / "backup.db")
        print(f"{keys:,} keys: {figures}", file=sys.stderr)
        for name, value in figures.items():
            by_size.setdefault(name, []).append(value)
    print(json.dumps({"requests/s": LOAD_RATE_PER_S, **by_size}))


if __name__ == "__main__":
    main()
