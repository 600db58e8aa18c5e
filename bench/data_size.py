"""Measures the put rate of Ostraka and etcd while they grow, and then their memory, disk space and restart time.

Both have three nodes and one shard, and receive new keys in random order. In each round, Ostraka's SDK puts keys for
--seconds. etcd's Go client then adds as many: first 5% of them with one RPC each, and then the rest in
transactions. Ostraka is frozen meanwhile, so that the flushes of its stores count against its own time.

The rounds end at --time-limit. With --keys, they have a fixed size instead, and no limit applies. The disk needs space
for 15 times the data:

    python -m bench.data_size --keys=10000000
    python -m bench.data_size --keys=300000 --value-bytes=10000
"""

import argparse
import asyncio
import math
import random
import sys
from time import perf_counter

from bench import clusters, comparison, machine, probe
from bench.clusters import Cluster
from bench.comparison import ETCD, OSTRAKA, RATE, Rounds, Sample
from bench.options import count, seconds
from bench.requests import key_name
from bench.trial import Trial
from ostraka.aio import Client

ETCD_BATCHED = "etcd, in transactions"
KEY_SPACE = 1 << 53
"""Random keys practically never repeat in this space."""
ETCD_SINGLE_SHARE = 0.05
ETCD_TXN_PUTS_MAX = 128
ETCD_TXN_BYTES_MAX = 1 << 20
ETCD_TXN_CALLERS = 8
ETCD_QUOTA_BYTES = 16 << 30
RESTARTS = 3
TIMEOUT_S = 300


def _callers(value_bytes: int) -> int:
    return 500 if value_bytes < 1000 else 50


async def _grow_ostraka(cluster: Cluster, options: argparse.Namespace) -> tuple[int, float]:
    """Put the keys of one round. Return their number, and the seconds that they took."""
    keys_max, seconds_max = (options.keys / options.rounds, math.inf) if options.keys else (math.inf, options.seconds)
    keys = 0
    value = bytes(options.value_bytes)

    async def call() -> None:
        nonlocal keys
        while keys < keys_max and perf_counter() - began < seconds_max:
            keys += 1
            await client.put(key_name(random.randrange(KEY_SPACE)), value)

    async with Client(cluster.endpoints, timeout=TIMEOUT_S) as client:
        await client.put("first", b"")  # The cluster may hold an election after it was frozen.
        began = perf_counter()
        await asyncio.gather(*(call() for _ in range(_callers(options.value_bytes))))
        return keys, perf_counter() - began


def _grow_etcd(cluster: Cluster, keys: int, value_bytes: int, *, batched: bool) -> tuple[int, float]:
    """Put about this many keys. Return their number, and the seconds that they took."""
    batch = max(1, min(ETCD_TXN_PUTS_MAX, ETCD_TXN_BYTES_MAX // value_bytes)) if batched else 1
    requests = max(1, round(keys / batch))
    trial = Trial("put", ETCD_TXN_CALLERS if batched else _callers(value_bytes), 3600, 0, value_bytes, KEY_SPACE)
    figures = cluster.run(trial, f"--requests={requests}", f"--batch={batch}", f"--seed={random.getrandbits(30)}")
    succeeded = requests - figures.errors
    return batch * succeeded, succeeded / figures.operations_per_s


def grow(ostraka: Cluster, etcd: Cluster, options: argparse.Namespace) -> Rounds:
    """Run the rounds. `keys` is the size of a cluster in the middle of a run."""
    rounds: Rounds = {}
    sizes = {OSTRAKA: 0, ETCD: 0}
    cpu_s = {OSTRAKA: ostraka.cpu_s(), ETCD: etcd.cpu_s()}

    def record(side: str, system: str, keys: int, took_s: float) -> None:
        used_s = (ostraka if system == OSTRAKA else etcd).cpu_s() - cpu_s[system]
        sample = {"keys": sizes[system] + keys // 2, RATE: keys / took_s, "nodes us": 1e6 * used_s / keys}
        comparison.record(rounds, side, sample)
        sizes[system] += keys
        cpu_s[system] += used_s
        print(f"{side}: {sizes[system]:,} keys, {keys / took_s:,.0f} puts/s", file=sys.stderr, flush=True)

    deadline = perf_counter() + (math.inf if options.keys else options.time_limit)
    for _ in range(options.rounds):
        began = perf_counter()
        keys, took_s = asyncio.run(_grow_ostraka(ostraka, options))
        with clusters.frozen(*ostraka.pids):
            record(OSTRAKA, OSTRAKA, keys, took_s)
            record(ETCD, ETCD, *_grow_etcd(etcd, round(ETCD_SINGLE_SHARE * keys), options.value_bytes, batched=False))
            missing = sizes[OSTRAKA] - sizes[ETCD]
            record(ETCD_BATCHED, ETCD, *_grow_etcd(etcd, missing, options.value_bytes, batched=True))
        if perf_counter() + (perf_counter() - began) > deadline:  # Another round would not end in time.
            break
    return rounds


def footprint(cluster: Cluster) -> Sample:
    """Return the most memory that a node uses without the page cache, and the disk space of a node with its log."""
    return {
        "memory MiB": max(machine.memory_bytes(pid, "RssAnon") for pid in cluster.pids) / 2**20,
        "disk MiB": machine.disk_bytes(cluster.data / "n1") / 2**20,
    }


def restart(cluster: Cluster) -> Sample:
    """Kill all nodes, which are restarted immediately, and return the time until all of them serve again."""
    began = perf_counter()
    asyncio.run(probe.restart_all(cluster))
    return {"s": perf_counter() - began}


def main() -> None:
    parser = comparison.parser("data_size", __doc__, rounds=20, seconds=20.0)
    parser.add_argument("--time-limit", type=seconds, default=420.0, help="for all rounds (default: %(default)s s)")
    parser.add_argument("--keys", type=count, help="the final number of keys (default: as many as the time allows)")
    parser.add_argument("--value-bytes", type=count, default=128, help="size of a value (default: %(default)s)")
    options = parser.parse_args()
    roomy_etcd = clusters.with_variable(clusters.etcd(), f"ETCD_QUOTA_BACKEND_BYTES={ETCD_QUOTA_BYTES}")
    with clusters.temporary() as ostraka, clusters.temporary(roomy_etcd) as etcd:
        sides = {OSTRAKA: ostraka, ETCD: etcd}
        versions = {ETCD: etcd.etcd_version()}
        loads = {"growth": grow(ostraka, etcd, options), "footprint": comparison.alternate("Size", sides, footprint, 1)}
        options.keys = asyncio.run(_count(ostraka))
        loads["restart"] = comparison.alternate("Restart", sides, restart, RESTARTS)
        comparison.publish(options, loads, versions)


async def _count(cluster: Cluster) -> int:
    async with Client(cluster.endpoints, timeout=TIMEOUT_S) as client:
        return await client.count()


if __name__ == "__main__":
    main()
