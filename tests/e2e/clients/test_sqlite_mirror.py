"""Kills examples/sqlite_mirror.py at random during cross-shard transfers, and queries its copy all the time."""

import asyncio
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from random import Random

import pytest

from ostraka.aio import Client
from ostraka.testing import Cluster
from ostraka.txn import Increment
from tests.e2e.harness import until
from tests.e2e.member import KILL_WITH_PARENT, environment
from tests.repo import sources

pytestmark = [pytest.mark.long, pytest.mark.e2e]

ACCOUNTS = [f"accounts/{shard}{number}" for shard in "abc" for number in range(3)]
BALANCE = 100
KILLS = 4
LOADING, FOLLOWING = b"loading all keys\n", b"following changes\n"


class Bank:
    """The accounts in a cluster, and their copy."""

    def __init__(self, cluster: Cluster, client: Client, db: sqlite3.Connection, path: Path) -> None:
        self.client = client
        self.random = Random(1)
        self.is_closing = False
        self._db = db
        self._arguments = f"OSTRAKA_ENDPOINTS={cluster.endpoints}", sys.executable, "-W", "error"
        self._arguments += str(sources.ROOT / "examples" / "sqlite_mirror.py"), "accounts/", str(path)

    @asynccontextmanager
    async def mirrored(self, *lines: bytes) -> AsyncIterator[None]:
        """Start the mirror, expect these lines of output, and kill it at the end of the block."""
        command = *KILL_WITH_PARENT, "env", *self._arguments
        process = await asyncio.create_subprocess_exec(*command, env=environment(), stdout=subprocess.PIPE)
        try:
            assert [await process.stdout.readline() for _ in lines] == list(lines)
            yield
        finally:
            process.kill()
            await process.communicate()

    async def transfer(self) -> None:
        while not self.is_closing:
            source, target = self.random.sample(ACCOUNTS, 2)
            amount = self.random.randint(1, 9)
            await self.client.txn(then=[Increment(source, -amount), Increment(target, amount)])

    def copy(self) -> dict[bytes, bytes]:
        """Return the copy, whose total must be right."""
        rows = dict(self._db.execute("SELECT key, value FROM keys"))
        assert sum(map(int, rows.values())) == BALANCE * len(ACCOUNTS), rows
        return rows

    async def observe(self, changes: int) -> None:
        """Query the copy until it has changed this many times."""
        previous = self.copy()
        while changes:
            await asyncio.sleep(0.001)
            current = self.copy()
            changes -= current != previous
            previous = current

    async def is_copied(self) -> bool:
        return self.copy() == {kv.key: kv.value async for kv in self.client.range(prefix="accounts/")}


def test_the_copy_has_the_right_total_through_kills_and_a_compaction(tmp_path: Path) -> None:
    async def check(cluster: Cluster, db: sqlite3.Connection) -> None:
        async with asyncio.timeout(120), cluster.aio_client(timeout=30) as client:
            bank = Bank(cluster, client, db, tmp_path / "copy.db")
            await client.put_many(dict.fromkeys(ACCOUNTS, str(BALANCE)) | {"accounts/x": "0", "accounts/y": "0"})

            async with asyncio.TaskGroup() as tasks:
                for _ in range(3):
                    tasks.create_task(bank.transfer())
                for number in range(KILLS):
                    async with bank.mirrored(*[FOLLOWING] if number else [LOADING, FOLLOWING]):
                        await bank.observe(changes=bank.random.randint(10, 50))
                bank.is_closing = True

            await client.delete("accounts/x")
            async with bank.mirrored(FOLLOWING):
                await until(bank.is_copied, "the mirror has caught up")

            await client.delete("accounts/y")
            await client.put("accounts/z", "0")
            await client.compact(await client.position())
            for node in cluster.nodes:  # A restart empties the buffers of recent changes.
                await asyncio.to_thread(node.restart)
            async with bank.mirrored(LOADING, FOLLOWING):
                assert await bank.is_copied()

    with (
        Cluster(nodes=1, split_at=["accounts/b", "accounts/c"]) as cluster,
        closing(sqlite3.connect(tmp_path / "copy.db")) as db,
    ):
        asyncio.run(check(cluster, db))
