"""Fills a cluster for a backup, and summarizes its contents for a comparison after the restore."""

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random

from ostraka.aio import Client

PREFIXES = 4
VALUE_BYTES = 128
TTL_S = 86_400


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
