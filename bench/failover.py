"""Measures how long puts and cross-shard transactions pause when a leader is killed with `kill -9`.

A three-node cluster has two shards. In each round of two seconds, the leader of one of them is killed and restarted.
First, one caller puts a key of that shard. Then six callers transfer amounts between eight keys, always from one shard
to the other. The pause of a round is its longest time without a completed call.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import statistics
import sys
from collections.abc import Awaitable, Callable
from itertools import pairwise
from random import Random

from bench import clusters, comparison, machine
from bench.clusters import Cluster
from ostraka.aio import Client, Transaction
from ostraka.clock import BootClock
from ostraka.errors import OstrakaError

ACCOUNTS = "abcd", "wxyz"
"""The keys of each shard."""
BALANCE = 1000
TRANSFER_CALLERS = 6
BEFORE_KILL_S = 0.25
now = BootClock().now

Call = Callable[[int], Awaitable[object]]
"""Makes one call. The argument is the index of the shard whose leader is killed."""


async def kill_leader(cluster: Cluster, client: Client, shard: int) -> None:
    """Kill the leader of a shard while calls are in flight."""
    leader = (await client.shards()).shards[shard].leader_address
    pid = cluster.pids[cluster.endpoints.split(",").index(leader)]
    await asyncio.sleep(BEFORE_KILL_S)
    os.kill(pid, signal.SIGKILL)


async def until_restarted(cluster: Cluster, client: Client) -> None:
    """Wait until every node serves again. On a slow machine, the next kill would otherwise leave no majority."""
    for endpoint in cluster.endpoints.split(","):
        while not await is_ready(client, endpoint):
            await asyncio.sleep(0.05)


async def is_ready(client: Client, endpoint: str) -> bool:
    """Return whether a node reports that it is ready."""
    try:
        return (await client.status(endpoint, timeout=1.0)).ready
    except OstrakaError:
        return False


async def one_round(call: Call, shard: int, callers: int, seconds: float) -> list[float]:
    """Repeat a call for `seconds`, and return the start time followed by the times at which the calls completed."""
    times = [now()]

    async def caller() -> None:
        while now() < times[0] + seconds:
            await call(shard)
            times.append(now())

    await asyncio.gather(*(caller() for _ in range(callers)))
    return times


async def measure(cluster: Cluster, rounds: int, seconds: float) -> dict[str, object]:
    """Split a cluster that has one shard, run both loads, and return their figures."""
    random, figures = Random(0), dict[str, object](rounds=rounds)

    async def transfer(tx: Transaction) -> None:
        for key, amount in zip(map(random.choice, ACCOUNTS), random.sample((-1, 1), 2), strict=True):
            tx.put(key, str(await balance(tx, key) + amount))

    async with Client(cluster.endpoints, timeout=30.0) as client:
        await client.split("m")
        for key in "".join(ACCOUNTS):
            await client.put(key, str(BALANCE))
        loads: dict[str, tuple[Call, int]] = {
            "puts": (lambda shard: client.put(ACCOUNTS[shard][0], str(BALANCE)), 1),
            "transfers": (lambda _: client.transact(transfer), TRANSFER_CALLERS),
        }
        for name, (call, callers) in loads.items():
            pauses, completed = [], 0
            for number in range(rounds):
                await until_restarted(cluster, client)
                shard = number % len(ACCOUNTS)
                calling = one_round(call, shard, callers, seconds)
                times, _ = await asyncio.gather(calling, kill_leader(cluster, client, shard))
                pauses.append(max(later - earlier for earlier, later in pairwise(times)))
                completed += len(times) - 1
                print(f"{name}: {len(times) - 1} completed, pause {pauses[-1]:.3f} s", file=sys.stderr, flush=True)
            figures[f"{name}, median pause s"] = round(statistics.median(pauses), 3)
            figures[f"{name}, longest pause s"] = round(max(pauses), 3)
            figures[f"{name} completed"] = completed
        total = sum([await balance(client, key) for key in "".join(ACCOUNTS)])
        assert total == BALANCE * len("".join(ACCOUNTS)), "a transfer was applied partially"
    return figures


async def balance(reader: Client | Transaction, key: str) -> int:
    """Return the amount in an account."""
    found = await reader.get(key)
    assert found is not None
    return int(found.value)


def main() -> None:
    options = comparison.parser("failover", __doc__, rounds=12, seconds=2.0).parse_args()
    print(machine.describe(), file=sys.stderr)
    with clusters.temporary() as cluster:
        print(json.dumps(asyncio.run(measure(cluster, options.rounds, options.seconds))))


if __name__ == "__main__":
    main()
