"""Counting, finding, rescheduling and purging the jobs of long queues."""

import asyncio
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import pytest

from ostraka._aio.queue import inspection
from ostraka._aio.queue.inspection import Inspector
from ostraka._protocol.queue_counts import _Search
from ostraka._protocol.queue_keys import CLAIM, Entry, Keys
from ostraka._protocol.recipe_keys import QUEUES
from ostraka.errors import QueueEmpty
from ostraka.txn import Enqueue
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import EPOCH_MS, NodeTransport

KEYS = Keys("work")


@asynccontextmanager
async def connected(clock):
    """Provide a client, its queue, and a list that gets the number of rows in each response."""
    rows = []
    cluster = NodeTransport(clock)
    async with client_of(cluster, clock) as client:
        await client.put("k", "")
        cluster.node.gateway.observer.end = lambda call, reply, now: rows.append(len(reply.range.kvs))
        yield client, client.queue("work"), rows


@pytest.mark.parametrize("failed", [0, 3, 40])
@pytest.mark.parametrize("node", ["current", "split"])
@virtual_time
async def test_counts_are_exact_wherever_the_running_and_the_oldest_jobs_are(clock, failed, node):
    ages = {700: 50, 1100: 90}
    jobs = {number: KEYS.ready(Entry(number, EPOCH_MS - 1000 * ages.get(number, 1))) for number in range(100, 1300)}
    claims = [jobs[number] + CLAIM for number in (*range(100, 130), 900, 1299)]
    others = [KEYS.failed + Entry(number).encode() for number in range(1, failed + 1)]
    others += [KEYS.delayed(Entry(number, EPOCH_MS + 3_600_000)) for number in range(50, 55)]

    async with connected(clock) as (client, queue, rows):
        await client.put_many(dict.fromkeys([*jobs.values(), *claims, *others], ""))
        if node == "split":
            await client.split(jobs[900] + CLAIM)
        rows.clear()

        stats = await queue.stats()
        assert (stats.ready, stats.running, stats.delayed, stats.failed) == (1168, 32, 5, failed)
        assert stats.oldest_age == pytest.approx(90 + clock.now(), abs=1)
        assert await queue.size() == 1205
        assert (sum(rows) < 300) == (node != "without filters")


async def leftovers(client):
    """Return the keys of the queue other than its counter."""
    return [row.key async for row in client.range(KEYS.markers, KEYS.end)]


@pytest.mark.deep
@pytest.mark.parametrize("how", ["put", "put_many", "txn"])
@virtual_time
async def test_a_delayed_job_is_cancelled_without_a_search(clock, how, monkeypatch):
    monkeypatch.delattr(Inspector, "_search_by_id")
    async with connected(clock) as (client, queue, _):
        if how == "put":
            ids = await asyncio.gather(*(queue.put("job", delay=60) for _ in range(2)))
            ids.append(await queue.put("job", delay=60, key="k"))
        elif how == "put_many":
            ids = await queue.put_many(["job"] * 130, delay=60, keys=map(str, range(130)))
        else:
            ids = (await client.txn(then=[Enqueue(queue, "job", delay=60)])).results

        info = await queue.job(ids[0])
        assert (info.state, info.value, info.error) == ("delayed", b"job", None)
        assert all([await queue.delete(job_id) for job_id in ids])
        assert await leftovers(client) == []


@virtual_time
async def test_a_delayed_job_without_an_index_is_found_by_the_node(clock):
    async with connected(clock) as (client, queue, rows):
        # The index would make this transaction too large, so its jobs have no entries there.
        ids = (await client.txn(then=[Enqueue(queue, "job", delay=60) for _ in range(128)])).results
        rows.clear()
        assert await queue.delete(ids[100])
        assert not await queue.delete(ids[100])
        assert sum(rows) < 10


@virtual_time
async def test_a_job_is_rescheduled_and_cancelled_by_its_key(clock):
    async with connected(clock) as (client, queue, _):
        job_id = await queue.put("job", key="k")
        assert await queue.reschedule(key="k", delay=100)
        assert await queue.reschedule(job_id, delay=5)
        assert await queue.put("duplicate", key="k") == job_id
        with pytest.raises(QueueEmpty):
            await queue.take(4)

        job = await queue.take(2)
        assert not await queue.reschedule(key="k", delay=5)
        assert not await queue.delete(key="k")
        await job.release()

        at = datetime.fromtimestamp(EPOCH_MS / 1000 + 3600, UTC)
        assert await queue.reschedule(key="k", at=at)
        assert await queue.reschedule(job_id, at=at)
        info = await queue.job(key="k")
        assert (info.id, info.state, info.time, info.deliveries, info.error) == (job_id, "delayed", at, 1, None)
        assert await queue.reschedule(job_id, delay=0)
        assert (await queue.job(job_id)).state == "ready"

        assert await queue.delete(key="k")
        assert not await queue.reschedule(key="k", delay=5)
        assert await leftovers(client) == []

        for call in (queue.delete(), queue.delete(1, key="k"), queue.delete("k"), queue.reschedule(1)):
            with pytest.raises(TypeError, match="pass"):
                await call


@pytest.mark.deep
@pytest.mark.parametrize("state", ["ready", "delayed"])
@pytest.mark.parametrize("is_split", [False, True])
@virtual_time
async def test_a_purge_deletes_only_the_jobs_in_its_state_with_all_their_keys(clock, state, is_split):
    delay = 60 if state == "delayed" else None
    async with connected(clock) as (client, queue, rows):
        await queue.put("fails")
        await (await queue.take(0)).fail("error")
        await queue.put("runs")
        running = await queue.take(0)
        kept = await leftovers(client)

        await queue.put_many(["job"] * 200, delay=delay)
        await queue.put("job", key="k", delay=delay)
        await queue.put_many(["job"] * 200, delay=delay)
        if is_split:
            await client.split(KEYS.job(100))
        rows.clear()

        assert await queue.purge(state) == 401
        assert is_split or len(rows) < 10
        assert await leftovers(client) == kept
        await running.ack()


@virtual_time
async def test_a_purge_keeps_the_jobs_that_have_changed_since_it_began(clock, monkeypatch):
    delete_run = Inspector._delete_run
    taken = []

    async def change_first(self, run, snapshot):
        if not taken:
            taken.append(await queue.take(0))
            await queue.retry(delayed)
        return await delete_run(self, run, snapshot)

    monkeypatch.setattr(Inspector, "_delete_run", change_first)
    async with connected(clock) as (_, queue, _):
        await queue.put_many(["job"] * 20)
        delayed = await queue.put("job", delay=60)
        await queue.put_many(["job"] * 20)

        assert await queue.purge("ready") == 39
        assert [(job.id, job.state) for job in await queue.jobs()] == [(1, "running"), (delayed, "ready")]
        await taken[0].ack()


async def with_each_state(client, delayed=1):
    """Store a failed job, a ready one between two running ones, and delayed ones."""
    first, ready, last = (KEYS.ready(Entry(number, EPOCH_MS)) for number in (2, 3, 4))
    later = [KEYS.delayed(Entry(number, EPOCH_MS + 3_600_000)) for number in range(5, 5 + delayed)]
    keys = KEYS.failed + Entry(1).encode(), first, first + CLAIM, ready, last, last + CLAIM, *later
    await client.put_many(dict.fromkeys(keys, ""))


@pytest.mark.parametrize("page_keys", [1, 2, 3, 2000])
@virtual_time
async def test_each_job_is_listed_in_its_state_wherever_a_page_ends(clock, monkeypatch, page_keys):
    monkeypatch.setattr(inspection, "PAGE_KEYS", page_keys)
    states = {1: "failed", 2: "running", 3: "ready", 4: "running", 5: "delayed"}
    async with connected(clock) as (client, queue, rows):
        await with_each_state(client)
        assert {job.id: job.state for job in await queue.jobs()} == states
        for state in set(states.values()):
            assert [job.id for job in await queue.jobs(state)] == [id for id in states if states[id] == state]
        with pytest.raises(ValueError, match="state must be"):
            await queue.jobs("done")
        assert not await queue.retry(99)

        rows.clear()
        assert len(await queue.jobs(limit=1)) == 1
        assert sum(rows) <= 3, "the listing must end at its limit"


@virtual_time
async def test_the_counts_include_the_delayed_jobs_beyond_the_first_page(clock):
    async with connected(clock) as (client, queue, _):
        await with_each_state(client, delayed=100)
        stats = await queue.stats()
        assert (stats.ready, stats.running, stats.delayed, stats.failed) == (1, 2, 100, 1)


def test_a_running_job_does_not_count_as_the_oldest_ready_one():
    search = _Search(KEYS, with_times=True)
    running, ready = KEYS.ready(Entry(1, 1000)), KEYS.ready(Entry(2, 2000))
    search.add([running, running + CLAIM, ready])
    assert search.ready_ms == 2000


@virtual_time
async def test_a_delayed_job_that_is_overdue_has_an_age(clock):
    async with connected(clock) as (client, queue, _):
        await client.put(KEYS.delayed(Entry(1, EPOCH_MS - 60_000)), "")
        assert (await queue.stats()).oldest_age == pytest.approx(60, abs=1)


@virtual_time
async def test_only_folders_with_a_name_are_queues(clock):
    async with connected(clock) as (client, queue, _):
        await queue.put("job")
        await client.put_many(dict.fromkeys([QUEUES + b"stray", QUEUES + b"/stray"], ""))
        assert await inspection.names(client) == [b"work"]
