"""Compares cross-shard transactions with single-shard transactions.

A three-node cluster has two shards. Each transaction puts two keys that no other transaction uses, either in one shard
or one in each. The two kinds alternate, and each round yields one ratio. Finally, many callers contend for a few hot
keys, and the benchmark reports their rate and their longest latency.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import sys
from collections.abc import Awaitable, Callable
from itertools import count

from bench import clusters, comparison, machine
from ostraka.aio import Client
from ostraka.clock import BootClock
from ostraka.txn import Put

WAIT_S_MAX = 2.0
"""A transaction on hot keys that takes longer than this was starved, which is a bug."""
CALLERS, HOT_KEYS = 100, 10
LOWER, UPPER = "a", "z"
now = BootClock().now


async def timed(call: Callable[[], Awaitable[object]], callers: int, seconds: float) -> list[float]:
    """Repeat `call` from concurrent callers for `seconds`, and return the latency of each call."""
    end, took = now() + seconds, list[float]()

    async def caller() -> None:
        while (begun := now()) < end:
            await call()
            took.append(now() - begun)

    await asyncio.gather(*(caller() for _ in range(callers)))
    return took


async def measure(client: Client, rounds: int, seconds: float) -> dict[str, object]:
    """Run all loads, and return their figures."""
    numbers = count()

    async def put_two(other: str) -> None:
        number = next(numbers) % 100_000
        await client.txn(then=[Put(f"{LOWER}{number}", b"v" * 128), Put(f"{other}{number}.2", b"v" * 128)])

    found: dict[int, list[tuple[float, float]]] = {1: [], CALLERS: []}
    for callers, pairs in found.items():
        for number in range(rounds):
            order = (LOWER, UPPER) if number % 2 else (UPPER, LOWER)
            took = {other: await timed(lambda other=other: put_two(other), callers, seconds) for other in order}  # type: ignore[misc]
            summary = statistics.median if callers == 1 else len
            pairs.append((summary(took[LOWER]), summary(took[UPPER])))
            print(f"{callers} callers: {pairs[-1]}", file=sys.stderr, flush=True)

    async def put_hot() -> None:
        keys = f"{LOWER} hot {next(numbers) % HOT_KEYS}", f"{UPPER} hot {next(numbers) // HOT_KEYS % HOT_KEYS}"
        await client.txn(then=[Put(key, b"v" * 128) for key in keys])

    hot = await timed(put_hot, CALLERS, 5 * seconds)
    assert max(hot) <= WAIT_S_MAX, f"a transaction on hot keys was starved for {max(hot):.1f} s"
    latency = statistics.median(two / one for one, two in found[1])
    rate = statistics.median(two / one for one, two in found[CALLERS])
    return {
        "latency, times": round(latency, 2),
        "latency ms": [round(1000 * statistics.median(each), 2) for each in zip(*found[1], strict=True)],
        "rate, share": round(rate, 2),
        "rate /s": [round(statistics.median(each) / seconds) for each in zip(*found[CALLERS], strict=True)],
        "hot keys /s": round(len(hot) / (5 * seconds)),
        "hot keys, longest wait s": round(max(hot), 2),
    }


async def run(endpoints: str, rounds: int, seconds: float) -> dict[str, object]:
    """Split a cluster that has one shard, and measure it."""
    async with Client(endpoints, timeout=30.0) as client:
        await client.split("m")
        return await measure(client, rounds, seconds)


def main() -> None:
    options = comparison.parser("txns_compare", __doc__, rounds=10, seconds=2.0).parse_args()
    print(machine.describe(), file=sys.stderr)
    with clusters.temporary() as cluster:
        print(json.dumps(asyncio.run(run(cluster.endpoints, options.rounds, options.seconds))))


if __name__ == "__main__":
    main()
