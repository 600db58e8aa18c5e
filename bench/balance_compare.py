"""Measures the read latency of each balancer while one follower of three nodes is ten times slower than the others.

The follower is slowed in two ways: by a proxy that adds delay, and by limiting its process to 10% of its CPU time.
With round robin, one read in three waits for it. Each round runs every balancer, and the result is the median of the
ratios within each round.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import sys
from contextlib import AsyncExitStack

from bench import clusters, comparison, machine
from bench.histogram import Histogram
from bench.slowing import RedirectingTransport, delaying, throttled
from ostraka._routing.policies import Name
from ostraka.aio import Client
from ostraka.clock import BootClock

BASELINE: Name = "round_robin"
BALANCERS: tuple[Name, ...] = (BASELINE, "weighted", "least_loaded")
CALLERS = 10
WARM_UP_S = 3.0
SLOWDOWN = 10


async def latencies(client: Client, seconds: float, callers: int = CALLERS) -> Histogram:
    """Return the latencies of linearizable gets in a closed loop."""
    found, now = Histogram(), BootClock().now
    end = now() + seconds

    async def call(number: int) -> None:
        while (began := now()) < end:
            await client.get(f"key {number}")
            found.record(now() - began)

    await asyncio.gather(*(call(number) for number in range(callers)))
    return found


async def follower(endpoints: str) -> int:
    """Return the index of a node that does not lead the only shard."""
    async with Client(endpoints) as client:
        (shard,) = (await client.shards()).shards
        names = sorted(member.node for member in (await client.members()).members)
        return next(number for number, name in enumerate(names) if name != shard.leader_node)


async def compare(endpoints: str, pids: list[int], *, by_proxy: bool, seconds: float) -> dict[str, float]:
    """Return each balancer's p99 latency in milliseconds while one follower is slow."""
    slow = await follower(endpoints)
    address = endpoints.split(",")[slow]
    found = dict[str, float]()
    for balancer in BALANCERS:
        async with AsyncExitStack() as stack:
            redirects = dict[str, str]()
            async with Client(endpoints) as client:
                usual = (await latencies(client, 1.0)).at(0.5)
            if by_proxy:
                redirects[address] = await stack.enter_async_context(delaying(address, (SLOWDOWN - 1) * usual))
            else:
                stack.enter_context(throttled(pids[slow]))
            client = await stack.enter_async_context(
                Client(endpoints, balancer=balancer, _transport=RedirectingTransport(redirects))
            )
            await latencies(client, WARM_UP_S)
            found[balancer] = 1000 * (await latencies(client, seconds)).at(0.99)
    return found


def main() -> None:
    options = comparison.parser("balance_compare", __doc__, rounds=5, seconds=4.0).parse_args()
    print(machine.describe(), file=sys.stderr)
    figures = dict[str, object]()
    with asyncio.Runner() as runner, clusters.temporary() as cluster:
        for method, by_proxy in {"proxy": True, "throttled": False}.items():
            rounds = []
            for _ in range(options.rounds):
                found = compare(cluster.endpoints, cluster.pids, by_proxy=by_proxy, seconds=options.seconds)
                rounds.append(runner.run(found))
                print(f"{method}: { ({name: round(ms, 2) for name, ms in rounds[-1].items()}) }", file=sys.stderr)
            figures[f"{method}, {BASELINE} p99 ms"] = round(statistics.median(each[BASELINE] for each in rounds), 1)
            for balancer in BALANCERS[1:]:
                ratio = statistics.median(each[balancer] / each[BASELINE] for each in rounds)
                figures[f"{method}, {balancer}"] = round(ratio, 2)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
