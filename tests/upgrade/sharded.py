"""The contents of a stored cluster that has shards, leases, locks and cross-shard transactions in flight."""

import asyncio
import random

from ostraka import Position
from tests.e2e.harness import until
from tests.e2e.scenarios.txns import SHARDS, Bank

ARCHIVE = "sharded.txz"
YEAR_S = 365 * 86_400
LEASED_KEYS = ("A leased", "~ leased")
"""One lease has a key in the first shard and a key in the last."""


async def fill_and_kill(cluster, client):
    """Write the contents, kill all nodes during transfers between shards, and return what must be found later."""
    await client.put("~ history", "before the splits")
    for key in SHARDS:
        await client.split(key)
    position = await client.position()
    await client.put("~ history", "after the splits")

    lease = await client.lease(ttl=YEAR_S).__aenter__()
    for key in LEASED_KEYS:
        await client.put(key, "", lease=lease)
    lock = client.lock("door", timeout=YEAR_S, label="holder")
    await lock.acquire()

    bank = Bank(client)

    async def transfer_forever(chance):
        while True:
            await bank.call(chance)

    async def enough_transfers():
        return len(bank.done) >= 300

    callers = [asyncio.create_task(transfer_forever(random.Random(number))) for number in range(30)]
    await until(enough_transfers, "300 transfers", 300.0)
    cluster.kill()
    for caller in callers:
        caller.cancel()
    await asyncio.gather(*callers, return_exceptions=True)
    return {"position": str(position), "lease": lease.id, "token": lock.token, "transfers": sorted(bank.done)}


async def verify(client, contents):
    """Check that a cluster which was started on the stored directories has all contents, and that they still work."""
    assert len((await client.shards()).shards) == len(SHARDS) + 1
    assert (await client.get("~ history")).value == b"after the splits"
    assert (await client.get("~ history", revision=Position.parse(contents["position"]))).value == b"before the splits"

    bank = Bank(client)
    bank.done = set(contents["transfers"])
    await bank.prove()
    assert bank.counts["looks"] == 1

    for key in LEASED_KEYS:
        assert (await client.read(key)).lease == contents["lease"]
    await client.lease(id=contents["lease"]).revoke()
    assert [await client.get(key) for key in LEASED_KEYS] == [None, None]

    await client.finish_upgrade()
    await client.put("fenced", "", fence=("door", contents["token"]))
    lock = client.lock("door")
    assert not await lock.acquire(blocking=False)
    await lock.release_by_force()
    async with lock:
        assert lock.token > contents["token"]
