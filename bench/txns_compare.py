"""Transactions over two shards, beside the same within one: what it costs to be atomic over both.

    .venv/bin/python -m bench.txns_compare

A cluster of three nodes has two shards. Each transaction puts two keys that nobody else touches; those of one kind have
both in one shard, those of the other one in each. The kinds take turns, and each round gives one ratio. At last many
callers change the same few keys, and the longest that one of them has waited counts.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import sys
import tempfile
from collections.abc import Awaitable, Callable
from itertools import count
from pathlib import Path

from bench import clusters, machine
from ostraka.aio import Client
from ostraka.clock import BootClock
from ostraka.txn import Put

WAIT_S_MAX = 2.0
"""A transaction on hot keys that takes longer than this was starved, and the run fails."""
CALLERS, HOT_KEYS = 100, 10
LOWER, UPPER = "a", "z"
now = BootClock().now


async def timed(call: Callable[[], Awaitable[object]], callers: int, seconds: float) -> list[float]:
    """How long each call took, of so many callers at once."""
    end, took = now() + seconds, list[float]()

    async def caller() -> None:
        while (begun := now()) < end:
            await call()
            took.append(now() - begun)

    await asyncio.gather(*(caller() for _ in range(callers)))
    return took


async def measure(client: Client, rounds: int, seconds: float) -> dict[str, object]:
    """All figures."""
    numbers = count()

    async def put_two(other: str) -> None:
        number = next(numbers) % 100_000
        await client.txn(then=[Put(f"{LOWER}{number}", b"v" * 128), Put(f"{other}{number}.2", b"v" * 128)])

    found: dict[int, list[tuple[float, float]]] = {1: [], CALLERS: []}
    for callers, pairs in found.items():
        for turn in range(rounds):
            order = (LOWER, UPPER) if turn % 2 else (UPPER, LOWER)
            took = {other: await timed(lambda other=other: put_two(other), callers, seconds) for other in order}  # type: ignore[misc]
            of = statistics.median if callers == 1 else len
            pairs.append((of(took[LOWER]), of(took[UPPER])))
            print(f"{callers} callers: {pairs[-1]}", file=sys.stderr, flush=True)

    async def put_hot() -> None:
        keys = f"{LOWER} hot {next(numbers) % HOT_KEYS}", f"{UPPER} hot {next(numbers) // HOT_KEYS % HOT_KEYS}"
        await client.txn(then=[Put(key, b"v" * 128) for key in keys])

    hot = await timed(put_hot, CALLERS, 5 * seconds)
    latency = statistics.median(two / one for one, two in found[1])
    rate = statistics.median(two / one for one, two in found[CALLERS])
    return {
        "latency, times": round(latency, 2),
        "latency ms": [round(1000 * statistics.median(each), 2) for each in zip(*found[1], strict=True)],
        "rate, share": round(rate, 2),
        "rate /s": [round(statistics.median(each) / seconds) for each in zip(*found[CALLERS], strict=True)],
        "hot keys /s": round(len(hot) / (5 * seconds)),
        "hot keys, longest wait s": round(max(hot), 2),
        "passed": max(hot) <= WAIT_S_MAX,
    }


async def run(endpoints: str, rounds: int, seconds: float) -> dict[str, object]:
    """On a cluster that has one shard yet."""
    async with Client(endpoints, timeout=30.0) as client:
        await client.split("m")
        return await measure(client, rounds, seconds)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.txns_compare",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rounds", type=int, default=10, help="pairs of each kind (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=2.0, help="of each load (default: %(default)s)")
    options = parser.parse_args()
    print(machine.describe(), file=sys.stderr)
    with (
        tempfile.TemporaryDirectory(prefix="ostraka-txns-") as directory,
        clusters.running(clusters.ostraka(), Path(directory)) as cluster,
    ):
        figures = asyncio.run(run(cluster.endpoints, options.rounds, options.seconds))
    passed = figures.pop("passed")
    print(json.dumps({"passed": passed, "figures": figures}))
    sys.exit(not passed)


if __name__ == "__main__":
    main()
