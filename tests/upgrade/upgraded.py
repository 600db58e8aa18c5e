"""The contents of a stored cluster that was upgraded from 0.3, and has quotas, events and delayed jobs."""

from hashlib import sha256

import pytest
from google.protobuf.json_format import MessageToDict

from ostraka import QueueEmpty, QuotaExceeded
from ostraka_server.base.levels import Level
from tests.e2e.harness import until
from tests.upgrade import releases

CONVERTING = "upgraded-converting.txz"
"""A cluster that was killed during a conversion. Releases 0.4 to 0.10 converted their stores while they served."""
ARCHIVES = ("upgraded-killed.txz", "upgraded-stopped.txz")
BACKUP = "upgraded-backup.txz"
UNCONVERTED = releases.folder(Level.MEMBERSHIP) / "unconverted.txz"
"""The stopped cluster from which each release starts. Release 0.3 wrote it, so its stores have the inline layout.

It has two shards with `ROWS` rows below `orders/`, whose values have many sizes, and one row below `logs/`.
"""

ROWS = 4000
QUEUE = "orders/reminders"
DELAY_S = 99 * 365 * 86_400
"""A delay that does not end while the stored directories are in use."""


async def fill_after_upgrade(client):
    """Change rows at both ends of each shard, and add the quotas and jobs."""
    for number in (0, 1990, 2000, 3990):
        await client.put(f"orders/{number:04}", "changed")
        await client.delete(f"orders/{number + 1:04}")

    await client.set_quota("orders/", 1 << 30)
    await client.set_quota("logs/", 1000)
    await client.set_quota("removed/", 0)
    await client.remove_quota("removed/")

    queue = client.queue(QUEUE, max_deliveries=1)
    await queue.put("failed")
    await (await queue.take(timeout=20)).release(error="the mailbox is full")
    await queue.put("distant", delay=DELAY_S, key="once")
    await queue.put("due", delay=1)

    async def has_events():
        events = await client.events()
        return any(each.kind == "problem_started" and "logs/" in each.message for each in events)

    await until(has_events, "the exceeded quota is in the event log")


async def observed(client):
    """Return what the cluster holds, as JSON data."""
    events = [MessageToDict(event) for event in await client.events()]
    return {"rows": await _rows(client), "quotas": await _quotas(client), "jobs": await _jobs(client), "events": events}


async def _rows(client):
    """Return the number of rows outside the queue, and a digest of them and of their revisions."""
    rows = [tuple(kv) for prefix in ("logs/", "orders/") async for kv in client.range(prefix=prefix)]
    return [len(rows), sha256(repr(rows).encode()).hexdigest()]


async def _quotas(client):
    async def is_measured():
        return not any(quota.measuring for quota in await client.quotas())

    await until(is_measured, "the usage of all quotas is known")
    return [[each.prefix.decode(), each.limit_bytes, each.used_bytes, each.exceeded] for each in await client.quotas()]


async def _jobs(client):
    return [
        [job.id, job.state, job.text, job.attempts, job.key and job.key.decode(), job.time.isoformat(), job.error]
        for job in await client.queue(QUEUE).jobs()
    ]


async def verify_events(client, contents):
    """Check that the event log starts with the events that the release returned."""
    events = [MessageToDict(event) for event in await client.events()]
    assert events[: len(contents["events"])] == contents["events"]


async def verify_data(client, contents):
    """Check that a cluster has the stored rows, quotas and jobs, without changing them."""

    async def has_quotas():
        return await _quotas(client) == contents["quotas"]

    assert await _rows(client) == contents["rows"]
    assert await _jobs(client) == contents["jobs"]
    await until(has_quotas, f"the quotas are {contents['quotas']}")


async def verify_behavior(client, contents):
    """Check that the stored quotas are enforced, and that the stored jobs are delivered only when they are due."""
    await client.put("orders/new", "within the quota")
    with pytest.raises(QuotaExceeded):
        await client.put("logs/second", "above the quota")

    ids = {text: job_id for job_id, _, text, *_ in contents["jobs"]}
    queue = client.queue(QUEUE)
    assert await queue.put("duplicate", key="once") == ids["distant"]
    async with queue.take(timeout=30) as job:
        assert job.id == ids["due"]
    with pytest.raises(QueueEmpty):
        await queue.take(timeout=0)

    assert await queue.retry(ids["failed"])
    async with queue.take(timeout=30) as job:
        assert job.text == "failed"
