"""Compares cross-shard transactions with single-shard transactions.

A three-node cluster has two shards. Each transaction puts two random keys, either both in one shard or one in each.
"""

import asyncio
import random
from functools import partial

import ostraka
from bench import clusters, comparison
from bench.comparison import Sample
from ostraka.aio import Client
from ostraka.txn import Put

ONE_SHARD = "one shard"
TWO_SHARDS = "two shards"
FIRST_PREFIX = "a"
SPLIT_KEY = "m"
SECOND_PREFIXES = {ONE_SHARD: "b", TWO_SHARDS: "z"}
VALUE = bytes(128)

LOADS = {"1 caller": (1, 50_000), "100 callers": (100, 50_000), "100 callers, 20 hot keys": (100, 10)}
"""The number of callers, and the number of keys with each prefix."""


def measure(endpoints: str, callers: int, keys: int, seconds: float, second_prefix: str) -> Sample:
    def puts() -> list[Put]:
        return [Put(f"{prefix}{random.randrange(keys)}", VALUE) for prefix in (FIRST_PREFIX, second_prefix)]

    async def run() -> Sample:
        async with Client(endpoints, timeout=30.0) as client:
            return await comparison.closed_loop(lambda _: client.txn(then=puts()), callers, seconds)

    return asyncio.run(run())


def main() -> None:
    options = comparison.parser("transactions", __doc__, rounds=5, seconds=4.0).parse_args()
    with clusters.temporary(clusters.flushing_often(clusters.ostraka())) as cluster:
        with ostraka.Client(cluster.endpoints, timeout=30.0) as client:
            client.split(SPLIT_KEY)
        loads = {
            name: comparison.alternate(
                name, SECOND_PREFIXES, partial(measure, cluster.endpoints, *load, options.seconds), options.rounds
            )
            for name, load in LOADS.items()
        }
    comparison.publish(options, loads)


if __name__ == "__main__":
    main()
