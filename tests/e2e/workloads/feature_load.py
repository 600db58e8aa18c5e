"""A workload for rolling upgrades that uses more than single keys.

It runs transactions that read ranges, transfers between shards, leases, fenced locks, reads at positions and a split.
An operation may raise OutcomeUnknown, in which case it may take effect once, at any later time. Any other error fails
the test.
"""

import asyncio
from collections import Counter

from ostraka import OutcomeUnknown

TIMEOUT_S = 30.0
PAUSE_S = 0.05
"""Limits the rate of each operation, so that the list that is read in every append stays short."""
ROUNDS_BEFORE_SPLIT = 3


class FeatureLoad:
    """Repeats each operation in a task of its own while the context manager is entered."""

    def __init__(self, client, prefix, *, extra_pause_s=0.0):
        self.completed = Counter()
        self.unknown = Counter()
        self._client = client
        self._prefix = prefix
        self._pause_s = PAUSE_S + extra_pause_s
        self._tasks = []
        self._stopping = False
        self._tokens = [0]
        """The last token whose put was acknowledged, and all later ones."""
        self._snapshot = None

    async def __aenter__(self):
        operations = (self.append, self.transfer, self.lease, self.lock, self.read_position, self.split)
        self._tasks = [asyncio.create_task(self._repeat(operation)) for operation in operations]
        return self

    async def __aexit__(self, *_):
        self._stopping = True
        await asyncio.gather(*self._tasks)

    async def _repeat(self, operation):
        """Run `operation` until the load stops, and once more afterwards, when the cluster is in its final state."""
        is_last = False
        while not is_last:
            is_last = self._stopping
            try:
                await operation()
            except OutcomeUnknown:
                self.unknown[operation.__name__] += 1
            else:
                self.completed[operation.__name__] += 1
            await asyncio.sleep(self._pause_s)

    def _possible_counts(self, name):
        """Return how often an operation may have taken effect."""
        return range(self.completed[name], self.completed[name] + self.unknown[name] + 1)

    async def append(self):
        async def append_to_list(tx):
            length = len(await tx.range(prefix=f"{self._prefix}list/"))
            tx.put(f"{self._prefix}list/{length:06}", "")
            return length

        assert await self._client.transact(append_to_list, timeout=TIMEOUT_S) in self._possible_counts("append")

    async def transfer(self):
        """Move one unit between two accounts, which are on either side of the split."""

        async def move(tx):
            for account, change in (("account/a", -1), ("account/z", 1)):
                found = await tx.get(self._prefix + account)
                tx.put(self._prefix + account, str(int(found.value if found else 0) + change))

        await self._client.transact(move, timeout=TIMEOUT_S)

    async def lease(self):
        key = f"{self._prefix}leased/{self.unknown['lease']}"  # A late put must not affect later rounds.
        async with self._client.lease(ttl=60, near=key) as lease:
            await self._client.put(key, "", lease=lease, timeout=TIMEOUT_S)
            assert (await self._client.read(key, timeout=TIMEOUT_S)).lease == lease.id
        assert await self._client.get(key, timeout=TIMEOUT_S) is None

    async def lock(self):
        async with self._client.lock(f"{self._prefix}lock", timeout=60) as lock:
            assert lock.token > self._tokens[-1]
            self._tokens.append(lock.token)
            await self._client.put(f"{self._prefix}token", str(lock.token), fence=lock, timeout=TIMEOUT_S)
            del self._tokens[:-1]

    async def read_position(self):
        """Check that a position is a consistent snapshot, and that the previous one still reads the same."""
        if self._snapshot is not None:
            position, accounts = self._snapshot
            assert await self._accounts(position) == accounts
        position = await self._client.position(timeout=TIMEOUT_S)
        accounts = await self._accounts(position)
        assert sum(accounts) == 0
        self._snapshot = position, accounts

    async def split(self):
        """Split between the accounts once the other operations are running. Repeating a split changes nothing."""
        while self.completed["transfer"] < ROUNDS_BEFORE_SPLIT and not self._stopping:
            await asyncio.sleep(PAUSE_S)
        await self._client.split(f"{self._prefix}account/m", timeout=TIMEOUT_S)

    async def _accounts(self, position):
        scan = self._client.range(prefix=f"{self._prefix}account/", revision=position, page_size=1, timeout=TIMEOUT_S)
        return [int(kv.value) async for kv in scan]

    async def verify(self):
        """Check that the acknowledged operations took effect once."""
        assert await self._client.count(prefix=f"{self._prefix}list/") in self._possible_counts("append")
        assert await self._accounts(None) in ([-count, count] for count in self._possible_counts("transfer"))
        token = await self._client.get(f"{self._prefix}token")
        assert int(token.value if token else 0) in self._tokens
