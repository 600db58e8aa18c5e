"""Measures how a shard with many keys scans and overwrites them, and how soon it restarts.

Each round measures a scan alone, a client that sends 500 requests/s alone, and both together. Puts of existing keys are
compared with those on a second cluster, which has 10,000 keys. They run for three times --seconds, so that each run is
about as long as the flush interval.

    python -m bench.many_keys
    python -m bench.many_keys --keys=20000 --rounds=1 --seconds=1
"""

import asyncio
import random
import sys
from collections.abc import Callable
from functools import partial
from time import perf_counter, sleep

from bench import clusters, comparison
from bench.clusters import Cluster
from bench.comparison import P99, RATE, Sample
from bench.data_size import restart
from bench.operations import settle
from bench.options import count
from bench.requests import key_name
from bench.trial import Trial
from ostraka.aio import Client

SCAN, PUTS, RESTART = "scan", "puts", "restart"
SCAN_ALONE, LOAD_ALONE, BOTH = "scan alone", "load alone", "scan and load"
MANY, FEW = "many keys", "few keys"
SCAN_RATE = "keys/s"

FEW_KEYS = 10_000
VALUE_BYTES = 128
LOAD_PER_S = 500
"""The load next to a scan, which is far below the cluster's capacity."""
WARM_UP_S = 1.0
TIMEOUT_S = 30.0


async def fill(cluster: Cluster, keys: int) -> None:
    """Put every key that a load uses, in key order."""
    async with Client(cluster.endpoints, timeout=TIMEOUT_S) as client:
        await client.put_many((key_name(number), random.randbytes(VALUE_BYTES)) for number in range(keys))


def overwrite(seconds: float, side: tuple[Cluster, int]) -> Sample:
    """Return the rate of puts to random keys of a cluster that has all of them."""
    cluster, keys = side
    return {RATE: cluster.run(Trial("put", seconds=seconds, keys=keys), _new_seed()).operations_per_s}


def load(cluster: Cluster, keys: int, seconds: float) -> Sample:
    """Send puts and gets at a fixed rate, and return their p99 latency."""
    trial = Trial("put=50,get=50", callers=500, seconds=seconds, warm_up_seconds=WARM_UP_S, keys=keys)
    return {P99: cluster.run(trial, f"--rate={LOAD_PER_S}", "--no-fill", _new_seed()).p99_ms}


def no_load(seconds: float) -> Sample:
    """Wait for the duration of a load."""
    sleep(WARM_UP_S + seconds)
    return {}


def scan(cluster: Cluster, seconds: float, meanwhile: Callable[[], Sample]) -> Sample:
    """Scan repeatedly until `meanwhile` returns, and add the scan's rate to its figures.

    Only the last `seconds` count, because a load needs time to start.
    """

    async def run() -> Sample:
        other = asyncio.create_task(asyncio.to_thread(meanwhile))
        arrivals = list[tuple[float, int]]()
        async with Client(cluster.endpoints, timeout=TIMEOUT_S) as client:
            while not other.done():
                pages = client.range(prefix=b"")
                while not other.done() and (rows := await pages.page()):
                    arrivals.append((perf_counter(), len(rows)))
            since = perf_counter() - seconds
        return {SCAN_RATE: sum(keys for at, keys in arrivals if at > since) / seconds, **other.result()}

    return asyncio.run(run())


def _new_seed() -> str:
    """Return an option for a load. With the same seed, each run would find its keys in the nodes' caches."""
    return f"--seed={random.getrandbits(32)}"


def main() -> None:
    parser = comparison.parser("many_keys", __doc__, rounds=3, seconds=3.0)
    parser.add_argument("--keys", type=count, default=1_000_000, help="number of keys (default: %(default)s)")
    options = parser.parse_args()

    with clusters.temporary() as many, clusters.temporary() as few:
        sizes = {MANY: (many, options.keys), FEW: (few, FEW_KEYS)}
        for size in sizes.values():
            asyncio.run(fill(*size))
        settle(many)

        requests = partial(load, many, options.keys, options.seconds)
        cases: dict[str, Callable[[], Sample]] = {
            SCAN_ALONE: partial(scan, many, options.seconds, partial(no_load, options.seconds)),
            LOAD_ALONE: requests,
            BOTH: partial(scan, many, options.seconds, requests),
        }
        loads = {SCAN: comparison.alternate("Scan", cases, lambda measure: measure(), options.rounds)}
        loads[PUTS] = comparison.alternate("Puts", sizes, partial(overwrite, 3 * options.seconds), options.rounds)

        # Restarts come last, because the scrubs that follow them would slow the other measurements down.
        loads[RESTART] = comparison.alternate("Restart", {MANY: many}, restart, options.rounds)

    print(f"Puts, {MANY} / {FEW}: {comparison.spread(comparison.ratios(loads[PUTS], MANY, FEW))}", file=sys.stderr)
    comparison.publish(options, loads)


if __name__ == "__main__":
    main()
