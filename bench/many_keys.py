"""Measures how a shard with many keys restarts, scans and overwrites them.

Puts of existing keys are compared with those on a second cluster, which has 10,000 keys. A scan reads all keys with
their values, while another client sends 500 requests/s. The latency of that client is also measured without a scan.

    python -m bench.many_keys
    python -m bench.many_keys --keys=20000 --rounds=1 --seconds=1
"""

from __future__ import annotations

import asyncio
import sys
from functools import partial
from time import perf_counter

from bench import clusters, comparison
from bench.clusters import Cluster
from bench.comparison import P99, RATE, Sample
from bench.data_size import restart
from bench.figures import Figures
from bench.operations import settle
from bench.options import count
from bench.trial import Trial
from ostraka.aio import Client

MANY, FEW = "many keys", "few keys"
FEW_KEYS = 10_000
BYSTANDER = "--rate=500", "--no-fill"
"""The load next to a scan, which is far below the cluster's capacity."""
TIMEOUT_S = 30.0


def fill(cluster: Cluster, keys: int) -> None:
    """Put every key, as a load of gets does before it begins."""
    cluster.run(Trial("get", callers=500, seconds=1.0, keys=keys), "--processes=2")


def overwrite(seconds: float, side: tuple[Cluster, int]) -> Sample:
    """Return the rate of puts to random keys of a cluster that has all of them."""
    cluster, keys = side
    return {RATE: cluster.run(Trial("put", seconds=seconds, keys=keys)).operations_per_s}


def scan_under_load(keys: int, seconds: float, cluster: Cluster) -> Sample:
    """Return the keys/s of a scan, and the latency of another client before and during it."""

    def bystander() -> Figures:
        return cluster.run(Trial("put=50,get=50", callers=500, seconds=seconds, keys=keys), *BYSTANDER)

    async def scan() -> tuple[float, Figures]:
        load = asyncio.create_task(asyncio.to_thread(bystander))
        scanned = 0
        async with Client(cluster.endpoints, timeout=TIMEOUT_S) as client:
            began = perf_counter()
            while not load.done():
                pages = client.range(prefix=b"")
                while not load.done() and (rows := await pages.page()):
                    scanned += len(rows)
            return scanned / (perf_counter() - began), load.result()

    alone = bystander()
    keys_per_s, meanwhile = asyncio.run(scan())
    return {"keys/s": keys_per_s, f"{P99} alone": alone.p99_ms, f"{P99} meanwhile": meanwhile.p99_ms}


def main() -> None:
    parser = comparison.parser("many_keys", __doc__, rounds=5, seconds=10.0)
    parser.add_argument("--keys", type=count, default=1_000_000, help="number of keys (default: %(default)s)")
    options = parser.parse_args()

    with clusters.temporary() as many, clusters.temporary() as few:
        sides = {MANY: (many, options.keys), FEW: (few, FEW_KEYS)}
        for side in sides.values():
            fill(*side)
        loads = {"restart": comparison.alternate("Restart", {MANY: many}, restart, options.rounds)}

        # The scrubs that follow a restart would raise the latency without a scan, and hide the scan's effect.
        settle(many)
        scan = partial(scan_under_load, options.keys, options.seconds)
        loads["scan"] = comparison.alternate("Scan", {MANY: many}, scan, options.rounds)
        loads["puts"] = comparison.alternate("Puts", sides, partial(overwrite, options.seconds), options.rounds)

    print(f"Puts, {MANY} / {FEW}: {comparison.spread(comparison.ratios(loads['puts'], MANY, FEW))}", file=sys.stderr)
    comparison.publish(options, loads)


if __name__ == "__main__":
    main()
