"""The data that outlasts a test, because a fixture with a wider scope has written it."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from ostraka import aio
from ostraka.testing._time import key_ttls


class Stored(NamedTuple):
    """The value of a key, and its TTL in seconds if it has one."""

    value: bytes
    ttl: float | None


@dataclass(frozen=True)
class Baseline:
    """The contents of a cluster, or the changes that one fixture has made to them."""

    keys: dict[bytes, Stored | None] = field(default_factory=dict)
    """The keys that are restored before each test. None stands for a key that was deleted."""
    leases: frozenset[int | bytes] = frozenset()
    """The ids of leases and the names of locks. They have owners, so they are left alone and not restored."""
    quotas: dict[bytes, int] = field(default_factory=dict)
    """The limit in bytes of each prefix that has a quota."""

    def since(self, earlier: Baseline) -> Baseline:
        """Return the changes that lead from `earlier` to these contents."""
        all_keys = self.keys.keys() | earlier.keys
        changed = {key: self.keys.get(key) for key in all_keys if self.keys.get(key) != earlier.keys.get(key)}
        quotas = dict(self.quotas.items() - earlier.quotas.items())
        return Baseline(changed, self.leases - earlier.leases, quotas)


def combined(changes: Iterable[Baseline]) -> Baseline:
    """Return the contents of an empty cluster after these changes."""
    keys = dict[bytes, Stored | None]()
    leases = frozenset[int | bytes]()
    quotas = dict[bytes, int]()
    for change in changes:
        keys |= change.keys
        leases |= change.leases
        quotas |= change.quotas
    return Baseline({key: stored for key, stored in keys.items() if stored is not None}, leases, quotas)


async def read(client: aio.Client) -> Baseline:
    """Return the current contents of a cluster."""
    leases = await client.leases()
    ttl_leases = await key_ttls(client, leases)

    # A key with a TTL can be written again. A key on any other lease belongs to that lease's owner.
    ttls: dict[bytes, float] = {}
    owned: set[int | bytes] = set()
    attached: set[bytes] = set()
    for info in leases:
        if info.lease in ttl_leases:
            ttls.update(dict.fromkeys(info.keys, info.ttl_ms / 1000))
        else:
            owned.add(info.lock or info.lease)
            attached.update(info.keys)

    rows = [row async for row in client.range(prefix=b"") if row.key not in attached]
    return Baseline(
        {row.key: Stored(row.value, ttls.get(row.key)) for row in rows},
        frozenset(owned),
        {quota.prefix: quota.limit_bytes for quota in await client.quotas()},
    )
