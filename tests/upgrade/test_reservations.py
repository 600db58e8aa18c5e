"""Contended transfers next to the SDK and the nodes of release 0.4, which have no reservations."""

import asyncio
import sys

import pytest

from tests.e2e.commands import output
from tests.e2e.harness import running
from tests.upgrade.conftest import Release

pytestmark = [pytest.mark.e2e, pytest.mark.long]

TIMEOUT_S = 120.0
OLD_TRANSFERS = """
import sys, ostraka
assert not hasattr(ostraka.Transaction, "get_many")

def transfer(tx):
    tx.put("a", str(int(tx.get("a").value) - 1000))
    tx.put("z", str(int(tx.get("z").value) + 1000))

with ostraka.Client(sys.argv[1], timeout=120) as client:
    for _ in range(int(sys.argv[2])):
        client.transact(transfer)
"""


@pytest.fixture(scope="module")
def release_0_4(tmp_path_factory):
    return Release(11, tmp_path_factory.mktemp("release"))


async def move_one(tx, *, for_update):
    a, z = await tx.get_many(["a", "z"], for_update=for_update)
    tx.put("a", str(int(a.value) - 1))
    tx.put("z", str(int(z.value) + 1))


async def transfer_concurrently(client, count):
    await asyncio.gather(*(client.transact(lambda tx, n=n: move_one(tx, for_update=n % 2 == 0)) for n in range(count)))


async def open_accounts(client):
    await client.split("m")
    await client.put_many({"a": "0", "z": "0"})


async def balances(client):
    return [int(each.value) for each in await client.get_many(["a", "z"])]


def test_the_old_sdk_transfers_next_to_todays_and_passes_its_reservations(release_0_4, tmp_path):
    async def run():
        async with running(tmp_path / "cluster", size=1) as cluster, cluster.client(timeout=TIMEOUT_S) as client:
            await open_accounts(client)
            command = (*release_0_4.command_prefix, sys.executable, "-P", "-c", OLD_TRANSFERS, cluster.endpoints[0])

            holder = client.transaction()
            await move_one(holder, for_update=True)
            await asyncio.to_thread(output, *command, "1")
            assert not await holder.commit()

            old, moved = asyncio.create_task(asyncio.to_thread(output, *command, "5")), 0
            while not old.done():
                await transfer_concurrently(client, 4)
                moved += 4
                await asyncio.wait([old], timeout=0.05)  # The old SDK commits only between the rounds.
            await old
            assert await balances(client) == [-6000 - moved, 6000 + moved]

    asyncio.run(run())


def test_todays_sdk_transfers_on_an_old_node(release_0_4, tmp_path):
    async def run():
        async with (
            running(tmp_path / "cluster", size=1, wrapper=lambda _: release_0_4.command_prefix) as cluster,
            cluster.client(timeout=TIMEOUT_S) as client,
        ):
            await open_accounts(client)
            await transfer_concurrently(client, 10)
            async with client.transaction() as tx:
                await move_one(tx, for_update=True)
            assert await balances(client) == [-11, 11]

    asyncio.run(run())
