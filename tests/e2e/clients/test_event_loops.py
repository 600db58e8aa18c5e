"""One asyncio client and its module-level objects on many event loops, against a real node."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from ostraka.testing import Cluster
from tests.client.loops import running_loop

pytestmark = [pytest.mark.e2e, pytest.mark.long]

HANG_S = 60
REQUESTS = 40


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    client = cluster.aio_client(timeout=HANG_S)
    yield client
    asyncio.run(client.close())


def on_many_loops(request):
    """Run each request on a loop of its own, four at a time, and return their results."""
    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(lambda number: asyncio.run(request(number)), range(REQUESTS)))


@pytest.mark.parametrize("make", [lambda client: client.lock("door"), lambda client: client.semaphore("seat", 1)])
def test_one_lock_object_excludes_the_loops_of_other_threads(client, make):
    lock = make(client)

    async def add_one(_):
        async with lock:
            count = (await client.get("count")).json() + 1
            await client.put("count", str(count), fence=lock)
        return count

    asyncio.run(client.put("count", "0"))
    assert sorted(on_many_loops(add_one)) == list(range(1, REQUESTS + 1))


def test_one_queue_object_delivers_each_job_once(client):
    queue = client.queue("jobs", backoff=None, max_deliveries=None)

    async def put_and_take(number):
        await client.transact(lambda tx: enqueue(tx, number))
        async with queue.take(timeout=HANG_S) as job:
            return job.json()

    async def enqueue(tx, number):
        tx.enqueue(queue, str(number))

    assert sorted(on_many_loops(put_and_take)) == list(range(REQUESTS))
    assert asyncio.run(queue.size()) == 0


def test_a_later_loop_acknowledges_a_job(client):
    queue = client.queue("later")
    asyncio.run(queue.put("job"))
    job = asyncio.run(queue.take(timeout=HANG_S))
    asyncio.run(job.ack())
    assert asyncio.run(queue.size()) == 0


def test_a_later_loop_releases_a_job(client):
    queue = client.queue("released later", ttl=600, backoff=None, max_deliveries=None)
    asyncio.run(queue.put("job"))
    job = asyncio.run(queue.take(timeout=HANG_S))
    asyncio.run(job.release())
    assert asyncio.run(queue.stats()).ready == 1


@pytest.mark.parametrize("is_typed", [False, True])
def test_only_the_loop_that_renews_a_job_finishes_it(client, is_typed):
    queue = (client.typed(str) if is_typed else client).queue(
        f"elsewhere/{is_typed}", ttl=600, backoff=None, max_deliveries=None
    )
    asyncio.run(queue.put("job"))

    with running_loop() as there:
        job = there(take(queue))
        calls = (job.ack, job.release, lambda: job.fail("no"), lambda: job.postpone(1))
        for call in (*calls, job.__aenter__, lambda: job.__aexit__(None, None, None)):
            with pytest.raises(RuntimeError, match=r"job 1 .* was taken on another event loop"):
                asyncio.run(call())

        # The rejected calls do not count as failed acknowledgements, after which the block would release the job.
        there(job.__aexit__(None, None, None))
        asyncio.run(job.release())
    assert asyncio.run(queue.size()) == 0


async def take(queue):
    return await queue.take(timeout=HANG_S)


def test_other_loops_attach_keys_to_a_lease_and_share_a_cache(client):
    async def main():
        async with client.lease(HANG_S) as lease, client.cache(prefix="leased/") as cache:

            async def request(number):
                await client.put(f"leased/{number}", "", lease=lease)
                await cache.sync()
                return f"leased/{number}" in cache

            assert all(await asyncio.to_thread(on_many_loops, request))
        return await client.count(prefix="leased/")

    assert asyncio.run(main()) == 0
