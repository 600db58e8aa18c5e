"""Measures the cost of many active leases: memory, the grant rate, and their effect on the latency of puts.

One process holds and renews the leases through the SDK. Another process sends puts, with and without the leases.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
from pathlib import Path
from time import perf_counter

from bench import clusters, comparison
from bench.figures import Figures
from bench.trial import Trial
from ostraka.aio import Client

CALLERS = (1, 100)
CONCURRENCY = 1000


async def hold(endpoints: str, count: int, ttl: float) -> None:
    """Hold `count` leases until a line arrives on standard input.

    Prints "granted" once all are held, and the number of lost leases once all are revoked.
    """
    async with Client(endpoints, timeout=60.0) as client:
        leases = [client.lease(ttl) for _ in range(count)]
        for first in range(0, count, CONCURRENCY):
            await asyncio.gather(*(lease.grant() for lease in leases[first : first + CONCURRENCY]))
        print("granted", flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        lost = sum(lease.lost for lease in leases)
        for first in range(0, count, CONCURRENCY):
            await asyncio.gather(*(lease.revoke() for lease in leases[first : first + CONCURRENCY]))
        print(lost, flush=True)


def main() -> None:
    parser = comparison.parser("leases", __doc__, rounds=3)
    parser.add_argument("--leases", type=int, default=100_000, help="default: %(default)s")
    parser.add_argument("--ttl", type=float, default=120.0, help="TTL of each lease in seconds; default: %(default)s")
    parser.add_argument("--json", action="store_true", help="end with a line of JSON")
    parser.add_argument("--hold", metavar="ENDPOINTS", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.hold:
        return asyncio.run(hold(options.hold, options.leases, options.ttl))
    with clusters.temporary() as cluster:
        rounds = [_round(cluster, options) for _ in range(options.rounds)]
    figures = {name: round(statistics.median(each[name] for each in rounds), 2) for name in rounds[0]}
    figures["MiB a node"] = max(each["MiB a node"] for each in rounds)  # Later rounds reuse the memory.
    assert not any(each["lost"] for each in rounds), "leases expired although they were being renewed"
    print(json.dumps(figures) if options.json else figures)


def _round(cluster: clusters.Cluster, options: argparse.Namespace) -> dict[str, float]:
    """Run puts without and then with leases. Return the ratios of their latencies and the other figures."""
    figures: dict[str, float] = {}
    before, memory = [_put(cluster, callers) for callers in CALLERS], _memory_mib(cluster)
    held = (f"--hold={cluster.endpoints}", f"--leases={options.leases}", f"--ttl={options.ttl}")
    command = [sys.executable, "-m", "bench.leases", *held]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdin is not None and holder.stdout is not None
        start = perf_counter()
        assert holder.stdout.readline() == "granted\n", "the leases could not be granted"
        figures["granted/s"] = round(options.leases / (perf_counter() - start))
        for callers, earlier in zip(CALLERS, before, strict=True):
            now = _put(cluster, callers)
            figures[f"p50 of a put, {callers} callers"] = now.p50_ms / earlier.p50_ms
            figures[f"p99 of a put, {callers} callers"] = now.p99_ms / earlier.p99_ms
        figures["MiB a node"] = max(map(float.__sub__, _memory_mib(cluster), memory))
        print(file=holder.stdin, flush=True)
        figures["lost"] = int(holder.stdout.readline())
    print({name: round(figure, 2) for name, figure in figures.items()}, file=sys.stderr)
    return figures


def _put(cluster: clusters.Cluster, callers: int) -> Figures:
    return cluster.run(Trial(operation="put", callers=callers, seconds=20.0))


def _memory_mib(cluster: clusters.Cluster) -> list[float]:
    """Return the resident memory of each node."""
    status = (Path(f"/proc/{pid}/status").read_text() for pid in cluster.pids)
    return [int(text.partition("VmRSS:")[2].split()[0]) / 1024 for text in status]


if __name__ == "__main__":
    main()
