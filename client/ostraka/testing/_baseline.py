"""The data that outlasts a test, because a fixture with a wider scope has written it."""

from __future__ import annotations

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
        changed = (key for key in self.keys.keys() | earlier.keys if self.keys.get(key) != earlier.keys.get(key))
        quotas = dict(self.quotas.items() - earlier.quotas.items())
        return Baseline({key: self.keys.get(key) for key in changed}, self.leases - earlier.leases, quotas)


def combined(changes: Iterable[Baseline]) -> Baseline:
    """Return the contents of an empty cluster after these changes."""
    keys = dict[bytes, Stored | None]()
    leases = frozenset[int | bytes]()
    quotas = dict[bytes, int]()
    for each in changes:
        keys |= each.keys
        leases |= each.leases
        quotas |= each.quotas
    return Baseline({key: stored for key, stored in keys.items() if stored}, leases, quotas)


async def read(client: aio.Client) -> Baseline:
    """Return the current contents of a cluster."""
    leases = await client.leases()
    of_keys = await key_ttls(client, leases)
    ttls = {key: each.ttl_ms / 1000 for each in leases if each.lease in of_keys for key in each.keys}

    owned = [each for each in leases if each.lease not in of_keys]
    attached = {key for each in owned for key in each.keys}
    rows = [row async for row in client.range(prefix=b"") if row.key not in attached]
    return Baseline(
        {row.key: Stored(row.value, ttls.get(row.key)) for row in rows},
        frozenset(each.lock or each.lease for each in owned),
        {each.prefix: each.limit_bytes for each in await client.quotas()},
    )
