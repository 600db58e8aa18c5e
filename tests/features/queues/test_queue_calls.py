"""`put_many`, `get_or_put`, `fail`, `postpone` and the holder of a job, against a simulated cluster."""

import asyncio
from dataclasses import replace

import pytest

from ostraka.errors import Fenced, OutcomeUnknown, QueueEmpty, TooLarge
from tests.client.aio.recipes.recipe_steps import counting_requests, drain, expire, losing_one_response
from tests.simulation.stack.simulator.cluster import LIMITS, run

pytestmark = pytest.mark.simulation

POLICIES = [
    {"backoff": None, "max_deliveries": None},
    {},
    {"backoff": (1, 1), "max_deliveries": 1},
    {"backoff": None, "max_deliveries": 5},
]


async def texts(queue):
    return [job.text for job in await queue.jobs()]


@pytest.mark.deep
@pytest.mark.parametrize(("has_keys", "requests_max"), [(False, 6), (True, 15)])
def test_put_many_keeps_the_order_and_needs_few_requests(has_keys, requests_max):
    async def scenario(cluster):
        queue, values = cluster.client().queue("work"), [str(number) for number in range(300)]
        first = await queue.put("first")
        with counting_requests() as requests:
            ids = await queue.put_many(iter(values), keys=iter(values) if has_keys else None)
        assert ids == list(range(first + 1, first + 301))
        assert requests.total() <= requests_max
        assert (await texts(queue), await queue.put_many([])) == (["first", *values], [])

    run(scenario, size=1)


@pytest.mark.deep
def test_put_many_with_keys_can_be_repeated_after_a_partial_failure():
    async def scenario(cluster):
        queue, values = cluster.client().queue("work"), [f"job {number}" for number in range(150)]
        second_batch = losing_one_response("txn", is_for=lambda command: b"job 100" in command.SerializeToString())
        with second_batch, pytest.raises(OutcomeUnknown, match="at least the first 64 of its 150 jobs"):
            await queue.put_many(values, keys=values)
        assert await texts(queue) == values[:128]
        ids = await queue.put_many([*values, "again"], keys=[*values, values[-1]])
        assert (await texts(queue), ids[:150], ids[150]) == (values, list(range(1, 151)), 150)

    run(scenario, size=1)


@pytest.mark.deep
def test_put_many_adapts_to_the_limits_of_the_nodes_and_never_hides_added_jobs():
    async def scenario(cluster):
        queue = cluster.client().queue("work")
        assert len(await queue.put_many(["x"] * 30)) == 30
        with pytest.raises(TooLarge):
            await queue.put_many([bytes(2000), "x"])
        with pytest.raises(OutcomeUnknown, match="the first 1 of its 2 jobs; then too large"):
            await queue.put_many(["x", bytes(2000)])
        assert await queue.size() == 31

    run(scenario, size=1, limits=replace(LIMITS, txn_operations_max=10, value_bytes_max=1000))


@pytest.mark.deep
def test_put_many_applies_its_options_and_validates_everything_first():
    async def scenario(cluster):
        client = cluster.client()
        queue = client.queue("work")
        for values, keys in [("ab", None), (["a"] * 200 + [None], None), (["a", "b"], "kl"), (["a", "b"], ["k"])]:
            with pytest.raises((TypeError, ValueError), match="must"):
                await queue.put_many(values, keys=keys)
        async with client.lock("producer") as lock:
            fence = lock.fence
            await queue.put_many(["a", "b"], delay=5, fence=lock)
        with pytest.raises(Fenced):
            await queue.put_many(["c"], fence=fence)
        assert await drain(queue) == []
        await cluster.sleep(6)
        assert await drain(queue) == ["a", "b"]

    run(scenario, size=1)


@pytest.mark.deep
def test_exactly_one_of_several_producers_learns_that_its_job_is_new():
    async def scenario(cluster):
        queues = [cluster.client().queue("work") for _ in range(4)]
        results = await asyncio.gather(*(each.get_or_put(str(at), key="k") for at, each in enumerate(queues)))
        (job,) = await queues[0].jobs()
        assert results == [(job.id, at == job.json()) for at in range(4)]
        await drain(queues[0])
        job_id, is_new = await queues[0].get_or_put("next", key="k")
        assert is_new and job_id > job.id

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("policy", POLICIES)
def test_fail_skips_the_remaining_attempts_and_frees_the_key(policy):
    async def scenario(cluster):
        queue = cluster.client().queue("work", **policy)
        await queue.put("job", key="k")
        async with queue.take(0) as job:
            await job.fail(KeyError("address"))
        failed = await queue.job(job.id)
        assert (failed.state, failed.attempts, failed.error) == ("failed", 1, "KeyError: 'address'")
        assert (await queue.get_or_put("new", key="k"))[1]
        assert await queue.retry(job.id)
        assert await drain(queue) == ["job", "new"]

    run(scenario, size=1)


@pytest.mark.scaled
@pytest.mark.parametrize("policy", POLICIES)
def test_postpone_never_uses_an_attempt_and_keeps_the_key(policy):
    async def scenario(cluster):
        queue = cluster.client().queue("work", **policy)
        await queue.put("job", key="k")
        for delivery, delay in enumerate([2, 0, 2, 0, 0, 0, 2], start=1):
            async with queue.take(0) as job:
                assert (job.deliveries, job.attempts) == (delivery, 1)
                await job.postpone(delay)
            assert await queue.get_or_put("other", key="k") == (job.id, False)
            if delay:
                with pytest.raises(QueueEmpty):
                    await queue.take(delay - 0.5)
                await cluster.sleep(1)
        assert await drain(queue) == ["job"]

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize(("method", "argument"), [("fail", "too late"), ("postpone", 60)])
def test_a_worker_cannot_move_a_job_that_another_one_holds(method, argument):
    async def scenario(cluster):
        client = cluster.client()
        await client.queue("work").put("job")
        late = await client.queue("work", backoff=None, max_deliveries=None).take(0)
        await expire(client, late)
        async with cluster.client().queue("work", backoff=None, max_deliveries=None).take(1):
            await getattr(late, method)(argument)
        assert await client.queue("work").jobs() == []

    run(scenario, size=1)


@pytest.mark.deep
def test_a_running_job_names_its_worker_unless_that_is_of_an_older_release():
    async def scenario(cluster):
        client, other = cluster.client(), cluster.client()
        queue = client.queue("work")
        await queue.put_many(["new", "old", "ready"])
        async with other.queue("work").take(0):
            (_, _, old, _) = [row.key async for row in client.range(prefix="_recipes/queue/work/jobs/")]
            await client.put(old + b"/claim", "12345")
            workers = [(job.state, job.worker) for job in await queue.jobs()]
            assert workers == [("running", f"client {other.number}:0"), ("running", None), ("ready", None)]
            assert (await queue.job(1)).worker == workers[0][1]

    run(scenario, size=1)


@pytest.mark.deep
def test_a_typed_queue_has_the_same_calls():
    async def scenario(cluster):
        async def handler(job):
            await (job.postpone(60) if job.value else job.fail("zero"))

        queue = cluster.client().typed(int).queue("numbers")
        with pytest.raises((TypeError, ValueError)):
            await queue.put_many([1, "two"])
        assert await queue.put_many(range(2), keys=["a", "b"]) == [1, 2]
        assert await queue.get_or_put(5, key="b") == (2, False)
        await queue.run(handler, burst=True)
        assert [(job.state, job.attempts) for job in await queue.raw.jobs()] == [("failed", 1), ("delayed", 0)]

    run(scenario, size=1)
