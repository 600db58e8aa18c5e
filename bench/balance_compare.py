"""How long reads take under each balancer while one follower of three is ten times as slow as the others.

    .venv/bin/python -m bench.balance_compare

It is slowed down in two ways: by a proxy in front of it that delays, and by giving its process a tenth of its time.
Under round robin, a third of the reads wait for it. In each round the balancers take turns; counted is the median of
the rounds' ratios."""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import sys
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path

from bench import clusters, machine
from bench.cost import node_pids
from bench.histogram import Histogram
from bench.slowing import Detour, delaying, throttled
from ostraka._routing.policies import Name
from ostraka.aio import Client
from ostraka.clock import BootClock

BASELINE: Name = "round_robin"
BALANCERS: tuple[Name, ...] = (BASELINE, "weighted", "least_loaded")
AT_MOST = 0.25
"""Of the baseline's p99."""
CALLERS = 10
SETTLES_S = 3.0
SLOWER = 10


async def latencies(client: Client, seconds: float, callers: int = CALLERS) -> Histogram:
    """Of linearizable gets, by callers who ask one after the other."""
    found, now = Histogram(), BootClock().now
    end = now() + seconds

    async def ask(number: int) -> None:
        while (began := now()) < end:
            await client.get(f"key {number}")
            found.record(now() - began)

    await asyncio.gather(*(ask(number) for number in range(callers)))
    return found


async def follower(endpoints: str) -> int:
    """The number of a node that does not lead, from 0."""
    async with Client(endpoints) as client:
        (shard,) = (await client.shards()).shards
        names = sorted(member.node for member in (await client.members()).members)
        return next(number for number, name in enumerate(names) if name != shard.leader_node)


async def compare(endpoints: str, pids: list[int], *, by_proxy: bool, seconds: float) -> dict[str, float]:
    """The p99 in milliseconds under each balancer, while one node is slow."""
    slow = await follower(endpoints)
    address = endpoints.split(",")[slow]
    found = dict[str, float]()
    for balancer in BALANCERS:
        async with AsyncExitStack() as stack:
            detour = dict[str, str]()
            async with Client(endpoints) as client:
                usual = (await latencies(client, 1.0)).at(0.5)
            if by_proxy:
                detour[address] = await stack.enter_async_context(delaying(address, (SLOWER - 1) * usual))
            else:
                stack.enter_context(throttled(pids[slow]))
            client = await stack.enter_async_context(Client(endpoints, balancer=balancer, _transport=Detour(detour)))
            await latencies(client, SETTLES_S)
            found[balancer] = 1000 * (await latencies(client, seconds)).at(0.99)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.balance_compare",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rounds", type=int, default=5, help="default: %(default)s")
    parser.add_argument("--seconds", type=float, default=4.0, help="of each load (default: %(default)s)")
    options = parser.parse_args()
    print(machine.describe(), file=sys.stderr)
    figures, passed = dict[str, object](), True
    with (
        tempfile.TemporaryDirectory(prefix="ostraka-balance-") as directory,
        asyncio.Runner() as runner,
        clusters.running(clusters.ostraka(), Path(directory) / "ostraka") as cluster,
    ):
        pids = node_pids(Path(directory) / "ostraka" / "data" / "cluster.json")
        for way, by_proxy in {"a proxy delays": True, "a tenth of its time": False}.items():
            rounds = []
            for _ in range(options.rounds):
                found = compare(cluster.endpoints, pids, by_proxy=by_proxy, seconds=options.seconds)
                rounds.append(runner.run(found))
                print(f"{way}: { ({name: round(ms, 2) for name, ms in rounds[-1].items()}) }", file=sys.stderr)
            figures[f"{way}, {BASELINE} p99 ms"] = round(statistics.median(each[BASELINE] for each in rounds), 1)
            for balancer in BALANCERS[1:]:
                ratio = statistics.median(each[balancer] / each[BASELINE] for each in rounds)
                figures[f"{way}, {balancer}"] = round(ratio, 2)
                passed &= ratio <= AT_MOST
    print(json.dumps({"passed": passed, "figures": figures}))
    sys.exit(not passed)


if __name__ == "__main__":
    main()
