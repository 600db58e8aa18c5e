"""Only a job that has yet to start absorbs a put with its key, against a simulated cluster."""

import asyncio
from unittest.mock import patch

import pytest

from ostraka._aio.queue import puts
from ostraka.errors import QueueEmpty
from ostraka.txn import Enqueue
from tests.client.aio.recipes.recipe_steps import drain, keys
from tests.simulation.stack.helpers.upgrades import from_older_releases, until_upgraded
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation


async def with_running_job(cluster):
    await until_upgraded(cluster)
    client = cluster.client()
    queue = client.queue("work", backoff=(0.1, 0.1))
    await queue.put("first", key="k")
    return client, queue, await queue.take(0)


def test_all_puts_during_a_run_cause_one_more_run_after_it():
    async def scenario(cluster):
        client, queue, job = await with_running_job(cluster)
        assert await queue.get_or_put("dropped", key="k") == (job.id, False)
        (successor,) = set(await asyncio.gather(*(queue.put("second", key="k") for _ in range(4))))
        assert successor > job.id
        assert await queue.put_many(["", ""], keys=["k", "k"]) == [successor] * 2
        assert (await client.txn(then=[Enqueue(queue, "", key="k")])).results == (successor,)
        assert (await queue.job(key="k")).id == job.id
        with pytest.raises(QueueEmpty):
            await queue.take(0)

        # No worker has asked for a job, so the successor still waits.
        await job.ack()
        assert await queue.put("", key="k") == successor
        assert await queue.get_or_put("", key="k") == (successor, False)
        assert (await queue.job(key="k")).id == successor
        assert await drain(queue) == ["second"]
        assert len(await keys(client)) == 1

    run(scenario, size=1)


@pytest.mark.parametrize(("ending", "order"), [("release", ["first", "second"]), ("fail", ["second"])])
def test_a_successor_waits_for_a_retry_but_not_for_a_failed_job(ending, order):
    async def scenario(cluster):
        _, queue, job = await with_running_job(cluster)
        await queue.put("second", key="k")
        await getattr(job, ending)(error="no")
        await cluster.sleep(0.2)
        assert await drain(queue) == order

    run(scenario, size=1)


def test_a_job_that_starts_between_the_read_and_the_commit_does_not_absorb_the_put():
    async def scenario(cluster):
        await until_upgraded(cluster)
        queue = cluster.client().queue("work")
        await queue.put("first", key="k")
        taken, read_uses = [], puts.read_uses

        async def overtaken(*arguments, **options):
            found = await read_uses(*arguments, **options)
            if not taken:
                taken.append(await queue.take(0))
            return found

        with patch.object(puts, "read_uses", overtaken):
            await queue.put("second", key="k")
        await taken[0].ack()
        assert await drain(queue) == ["second"]

    run(scenario, size=1)


@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_job_that_passes_its_key_on_stays_the_only_one(in_transaction):
    async def scenario(cluster):
        client, queue, job = await with_running_job(cluster)
        await queue.put("from a process that starts", key="k")
        if in_transaction:
            async with client.transaction() as tx:
                tx.enqueue(queue, "next step", key="k")
                tx.ack(job)
        else:
            await job.ack(Enqueue(queue, "next step", key="k"))
        assert await drain(queue) == ["next step"]

    run(scenario, size=1)


def test_a_delayed_successor_can_be_rescheduled_and_cancelled_by_its_key():
    async def scenario(cluster):
        _, queue, job = await with_running_job(cluster)
        await queue.put("second", key="k", delay=3600)
        await job.ack()
        assert await queue.reschedule(key="k", delay=0)
        async with queue.take(0):
            await queue.put("third", key="k", delay=3600)
        assert await queue.delete(key="k")
        assert not await queue.size()

    run(scenario, size=1)


@pytest.mark.parametrize("delay", [0, 3600])
@pytest.mark.parametrize(("name", "remaining"), [("key", []), ("id", ["second"])])
def test_deleting_a_released_job_by_its_key_also_cancels_its_successor(delay, name, remaining):
    async def scenario(cluster):
        client, queue, job = await with_running_job(cluster)
        await queue.put("second", key="k")
        assert not await queue.delete(key="k")
        await job.release(delay=delay)
        assert await (queue.delete(key="k") if name == "key" else queue.delete(job.id))
        assert await drain(queue) == remaining
        assert len(await keys(client)) == 1

    run(scenario, size=1)


def test_a_running_job_absorbs_a_put_until_the_upgrade_is_finished():
    async def scenario(cluster):
        queue = cluster.client().queue("work")
        await queue.put("first", key="k")
        async with queue.take(0) as job:
            assert await queue.put("second", key="k") == job.id
        assert not await queue.size()

    from_older_releases(scenario, size=1)
