"""Measures `ostraka backup create` and `ostraka restore`, and checks that the restored cluster has the same contents.

Both clusters have three nodes and one shard. The times are those of the whole commands, including their startup.
"""

from __future__ import annotations

import asyncio
import hashlib
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random
from time import perf_counter

from bench import clusters, comparison
from bench.clusters import Cluster
from bench.comparison import RATE, Rounds, Sample
from bench.options import count
from ostraka.aio import Client

COMMAND = str(Path(sys.executable).with_name("ostraka"))
PREFIXES = 4
VALUE_BYTES = 128
TTL_S = 86_400
TIMEOUT_S = 60


@dataclass(frozen=True, slots=True)
class Contents:
    """A summary of everything that a restore must reproduce. It shares no code with the backup's own hash."""

    keys: int
    digest: str
    """Covers each key with its value, revisions and version."""
    leases: list[tuple[int, int, int, list[bytes]]]
    """The ID, the TTL, the number of keys and the listed keys of each lease."""


async def fill(client: Client, keys: int) -> None:
    """Write keys with random values. 1 % are written twice, 1 % have a TTL, and ten share one lease."""
    random = Random(keys)

    def items(numbers: range) -> Iterator[tuple[str, bytes]]:
        for number in numbers:
            yield f"{number % PREFIXES:03}/{number // PREFIXES:08}", random.randbytes(VALUE_BYTES)

    await client.put_many(items(range(keys)))
    await client.put_many(items(range(0, keys, 101)))
    await client.put_many(items(range(50, keys, 101)), ttl=TTL_S)
    lease = client.lease(TTL_S)
    await lease.grant(renew=False)
    await client.put_many(items(range(1, 11)), lease=lease)


async def contents(client: Client) -> Contents:
    """Read all keys and leases of a cluster."""
    keys = 0
    digest = hashlib.sha256()
    async for row in client.range():
        keys += 1
        digest.update(repr((row.key, row.value, row.create_revision, row.mod_revision, row.version)).encode())
    leases = [(each.lease, each.ttl_ms, each.key_count, sorted(each.keys)) for each in await client.leases()]
    return Contents(keys, digest.hexdigest(), leases)


async def _replace_keys(cluster: Cluster, keys: int) -> None:
    """Delete what the check of the cluster's readiness has put, and write this many keys."""
    async with Client(cluster.endpoints, timeout=TIMEOUT_S) as client:
        await client.delete(prefix="")
        if keys:
            await fill(client, keys)


async def _read(cluster: Cluster) -> Contents:
    async with Client(cluster.endpoints, timeout=TIMEOUT_S) as client:
        return await contents(client)


def _timed(cluster: Cluster, keys: int, *arguments: str) -> Sample:
    began = perf_counter()
    subprocess.run([COMMAND, f"--endpoints={cluster.endpoints}", *arguments], stdout=sys.stderr, check=True)
    took_s = perf_counter() - began
    return {"s": took_s, RATE: keys / took_s}


def main() -> None:
    parser = comparison.parser("backup", __doc__, rounds=3)
    parser.add_argument("--keys", type=count, default=100_000, help="number of keys (default: %(default)s)")
    options = parser.parse_args()
    rounds: Rounds = {}
    with clusters.temporary() as source:
        asyncio.run(_replace_keys(source, options.keys))
        expected = asyncio.run(_read(source))
        for number in range(options.rounds):
            file = str(source.data.with_name(f"backup-{number}.db"))
            comparison.record(rounds, "backup create", _timed(source, expected.keys, "backup", "create", file))
            with clusters.temporary() as target:
                asyncio.run(_replace_keys(target, 0))
                comparison.record(rounds, "restore", _timed(target, expected.keys, "restore", file))
                if asyncio.run(_read(target)) != expected:
                    sys.exit("the restored keys or leases differ from those of the source")
    comparison.publish(options, {"Backup": rounds})


if __name__ == "__main__":
    main()
