"""Backoff, failed jobs and delayed jobs of the work queue, against a simulated cluster."""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from random import Random

import pytest

from ostraka import QueueStats
from ostraka._aio.queue.moves import ERROR_CHARACTERS_MAX, INTERRUPTIONS_MAX, Policy, describe
from ostraka.errors import OstrakaError, QueueEmpty, WaitCancelled
from ostraka.txn import Enqueue, Increment
from tests.client.aio.recipes.recipe_steps import (
    counting_requests,
    drain,
    expire,
    losing_one_response,
)
from tests.simulation.stack.helpers.lease_owners import secure
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation

DAY_S = 86_400


async def fail(queue, error=None, timeout=30):
    """Take a job, and leave its block with an exception."""
    error = error or KeyError("address")
    with pytest.raises(type(error)):
        async with queue.take(timeout) as job:
            raise error
    return job


def wall_time(cluster):
    return datetime.fromtimestamp(cluster.nodes[0].wall.unix_ms() / 1000, UTC)


@pytest.mark.deep
def test_a_poison_job_backs_off_lets_others_pass_and_ends_as_failed():
    async def scenario(cluster):
        queue = cluster.client().queue("work", backoff=(0.2, 1), max_deliveries=4)
        poison, _ = await queue.put("poison"), await queue.put("good")
        await fail(queue)
        times = [cluster.now]
        assert await drain(queue) == ["good"]
        for attempt in (2, 3, 4):
            job = await fail(queue)
            assert (job.id, job.deliveries, job.attempts) == (poison, attempt, attempt)
            times.append(cluster.now)
        for (before, after), (low, high) in zip(pairwise(times), [(0.2, 0.4), (0.4, 0.8), (0.5, 1)], strict=True):
            assert low <= after - before < high + 0.1
        (failed,) = await queue.jobs()
        assert (failed.state, failed.text, failed.attempts, failed.error) == (
            "failed",
            "poison",
            4,
            "KeyError: 'address'",
        )
        assert (await queue.size(), await queue.stats()) == (0, QueueStats(0, 0, 0, 1, None))

        assert (await queue.retry(poison), await queue.retry(poison)) == (True, False)
        async with queue.take(0) as job:
            assert (job.id, job.deliveries, job.attempts) == (poison, 5, 1)
        assert [row.key async for row in queue._client.range()] == [b"_recipes/queue/work/counter"]

    run(scenario, size=1)


@pytest.mark.deep
def test_a_job_that_kills_its_worker_backs_off_and_ends_as_failed():
    async def scenario(cluster):
        client = cluster.client()
        queue = client.queue("work", backoff=(1, 1), max_deliveries=2)
        job_id = await queue.put("fatal")
        await expire(client, await queue.take(0))
        died_at = cluster.now
        await expire(client, await queue.take(5))
        assert cluster.now - died_at >= 1
        assert await drain(queue) == []
        failed = await queue.job(job_id)
        assert (failed.state, failed.attempts) == ("failed", 2)
        assert "the worker died" in failed.error

    run(scenario, size=1)


@pytest.mark.scaled
@pytest.mark.parametrize("fatal_at", [0, 2, 4])
def test_the_jobs_that_run_next_to_one_that_kills_its_worker_do_not_fail(fatal_at):
    async def scenario(cluster):
        client, done = cluster.client(), []
        texts = ["fatal" if number == fatal_at else f"good {number}" for number in range(5)]
        for text in texts:
            await client.queue("work").put(text)
        for _process in range(4):
            queue = client.queue("work", max_deliveries=3, backoff=None)
            while jobs := await take_all(queue):
                if any(job.text == "fatal" for job in jobs):
                    for job in jobs:
                        await expire(client, job)
                    break
                for job in jobs:
                    await job.ack()
                    done.append(job.text)
        assert sorted(done) == [text for text in texts if text != "fatal"]
        assert [(job.state, job.text) for job in await queue.jobs()] == [("failed", "fatal")]

    async def take_all(queue):
        taken = await asyncio.gather(*(queue.take(0) for _ in range(5)), return_exceptions=True)
        return [job for job in taken if not isinstance(job, QueueEmpty)]

    run(scenario, size=1)


@pytest.mark.deep
def test_a_suspect_that_waits_for_its_turn_blocks_no_other_job():
    async def scenario(cluster):
        client = cluster.client()
        queue = client.queue("work", max_deliveries=2, backoff=None)
        for text in ("first", "second"):
            await queue.put(text)
        for job in [await queue.take(0), await queue.take(0)]:
            await expire(client, job)
        first = await queue.take(0)
        await queue.put("new")
        assert (first.text, await drain(queue)) == ("first", ["new"])
        waiting = asyncio.create_task(queue.take())
        await cluster.sleep(2)
        assert not waiting.done()
        await first.ack()
        await cluster.until(waiting.done, 1.0)
        assert waiting.result().text == "second"

    run(scenario, size=1)


def test_a_stopped_queue_object_takes_no_more_jobs_but_finishes_its_running_one():
    async def scenario(cluster):
        queue = cluster.client().queue("work")
        await queue.put("running")
        async with queue.take(0):
            waiting = asyncio.create_task(queue.take())
            await cluster.sleep(0.1)
            queue.stop()
            with pytest.raises(WaitCancelled):
                await waiting
            await queue.put("left")
        with pytest.raises(WaitCancelled):
            await queue.take(0)
        assert await drain(cluster.client().queue("work")) == ["left"]

    run(scenario, size=1)


def test_a_job_whose_time_has_long_passed_is_ready_and_new():
    async def scenario(cluster):
        queue = cluster.client().queue("work")
        await queue.put("", at=datetime(1960, 1, 1, tzinfo=UTC))
        (job,) = await queue.jobs()
        assert job.state == "ready"
        assert abs(job.time - wall_time(cluster)) < timedelta(seconds=1)

    run(scenario, size=1)


@pytest.mark.deep
def test_a_late_release_does_not_disturb_the_next_delivery():
    async def scenario(cluster):
        client = cluster.client()
        queue = client.queue("work", max_deliveries=2, backoff=None)
        await queue.put("")
        await expire(client, late := await queue.take(0))
        async with queue.take(0):
            await late.release(error="late")
        assert await queue.jobs() == []

    run(scenario, size=1)


@pytest.mark.deep
def test_a_shutdown_and_a_take_without_a_result_use_no_attempt():
    async def scenario(cluster):
        def worker():
            return cluster.client().queue("work", backoff=(60, 60), max_deliveries=1)

        await (closing := worker()).put("")
        held = await closing.take(0)
        await closing._client.close()
        await fail(queue := worker(), asyncio.CancelledError(), timeout=0)
        for step in range(30):  # The last of these takes have ended before they are cancelled.
            take = asyncio.create_task(queue.take())
            await cluster.sleep(step / 2000)
            if not take.cancel():
                await take.result()._release()
            await cluster.sleep(0.1)
        with losing_one_response("txn", is_for=lambda command: command.txn.compares):
            job = await queue.take(1)
        assert (held.lost, job.attempts) == (True, 1)
        assert job.deliveries > 5

    run(scenario, size=1)


@pytest.mark.deep
def test_a_job_that_always_ends_its_worker_gracefully_still_ends_as_failed():
    async def scenario(cluster):
        queue = cluster.client().queue("work", max_deliveries=1)
        await queue.put("")
        for _ in range(INTERRUPTIONS_MAX + 1):
            await fail(queue, asyncio.CancelledError(), timeout=0)
        assert [job.state for job in await queue.jobs()] == ["failed"]

    run(scenario, size=1)


@pytest.mark.deep
def test_a_release_chooses_its_delay_and_error_in_any_queue():
    async def scenario(cluster):
        queue = cluster.client().queue("work")
        job_id = await queue.put("")
        job = await queue.take(0)
        with pytest.raises(ValueError, match="delay must be between"):
            await job.release(delay=-1)
        await job.release(delay=timedelta(seconds=2), error="rate limited")
        began, waiting = cluster.now, await queue.job(job_id)
        assert (waiting.state, waiting.error, await queue.size()) == ("delayed", "rate limited", 1)
        assert (await queue.take(5)).deliveries == 2
        assert 1.9 < cluster.now - began < 2.1

    run(scenario, size=1)


@pytest.mark.deep
def test_an_idle_worker_wakes_only_for_the_earliest_delayed_job():
    async def scenario(cluster):
        queue, producer = cluster.client().queue("work"), cluster.client().queue("work")
        await producer.put("next year", delay=365 * DAY_S)
        take = asyncio.create_task(queue.take())
        await cluster.sleep(1)
        with counting_requests() as counts:
            await producer.put("in two years", delay=730 * DAY_S)
            await cluster.sleep(5)
        assert counts["range"] == 0
        began = cluster.now
        await producer.put("soon", at=wall_time(cluster) + timedelta(seconds=2))
        assert (await take).text == "soon"
        assert 1.99 < cluster.now - began < 2.1

    run(scenario, size=1)


@pytest.mark.deep
def test_delayed_jobs_add_no_requests_to_a_take_and_a_due_one_passes_the_backlog():
    async def scenario(cluster):
        queue = cluster.client().queue("work")
        await queue.put("due", delay=1)
        await asyncio.gather(*(queue.put("later", delay=DAY_S) for _ in range(100)))
        await asyncio.gather(*(queue.put("ready") for _ in range(60)))
        await (await queue.take(0)).ack()
        with counting_requests() as counts:
            for _ in range(5):
                await (await queue.take(0)).ack()
        assert counts == {"txn": 10, "Take": 5, "range": 10, "changes": 5}
        await cluster.sleep(1)
        assert [(await queue.take(0)).text for _ in range(2)] == ["ready", "due"]

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("error_s", [-DAY_S, 5, DAY_S])
def test_a_delay_survives_restarts_a_split_and_one_wrong_clock(error_s):
    async def scenario(cluster):
        await cluster.sleep(3)
        wrong = cluster.must_lead
        wrong.wall.put(error_s)
        began, queue = cluster.now, cluster.client(wrong.address, timeout=10).queue("work")
        for number in range(6):
            await queue.put(str(number), delay=12)
        await cluster.client().split(queue._keys.later)
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            node.start()
        times = []
        for _ in range(6):
            await (await cluster.client_through(wrong).queue("work").take(30)).ack()
            times.append(cluster.now - began)
        assert min(times) >= 12 and max(times) < 17

    run(scenario)


@pytest.mark.deep
def test_a_worker_whose_clock_is_fast_delivers_nothing_early():
    async def scenario(cluster):
        worker, began = cluster.client(), cluster.now
        worker.process.clock._clock.run_at(10)
        await cluster.client().queue("work").put("", delay=3)
        await worker.queue("work").take()
        assert 3 <= cluster.now - began < 3.5

    run(scenario, size=1)


@pytest.mark.deep
def test_good_jobs_take_effect_once_despite_a_poison_job_an_outage_and_crashes():
    async def scenario(cluster):
        admin, recovers_at = cluster.client(timeout=30), cluster.now + 30

        async def work(client):
            queue = client.queue("work", ttl=3, backoff=(1, 8), max_deliveries=10)
            while True:
                with suppress(ConnectionError, OstrakaError):
                    async with queue.take() as job:
                        await client.process.clock.sleep(0.3)
                        if job.text == "poison" or cluster.now < recovers_at:
                            raise ConnectionError
                        await job.ack(Increment(f"done/{job.text}"))

        for text in ("poison", *"abcdef"):
            await admin.queue("work").put(text)
        for node in (*cluster.nodes, None):
            worker = cluster.client()
            worker.process.start(work(worker))
            if node is not None:
                await cluster.sleep(1)
                worker.process.kill()
                node.kill()
                await cluster.sleep(3)
                node.start()
        while await admin.queue("work").size():
            await cluster.sleep(2)
        assert [row.text async for row in admin.range(prefix="done/")] == ["1"] * 6
        assert [job.text for job in await admin.queue("work").jobs("failed")] == ["poison"]

    run(scenario)


@pytest.mark.deep
def test_a_role_with_only_the_name_of_the_queue_can_use_every_feature():
    async def scenario(cluster):
        shop = cluster.client(token=(await secure(cluster))[1])
        queue = shop.queue("shop/jobs", backoff=(0.1, 0.1), max_deliveries=2)
        job_id = await queue.put("", delay=0.1, key="k")
        await fail(queue)
        await fail(queue)
        assert (await queue.stats()).failed == 1 and await queue.retry(job_id)
        await (await queue.take(0)).ack(Enqueue(queue, "", delay=60, key="k"))
        assert await queue.purge("delayed") == 1

    run(scenario, size=1)


@pytest.mark.deep
def test_jobs_are_listed_counted_and_deleted_by_state():
    async def scenario(cluster):
        client = cluster.client()
        queue = client.queue("work", max_deliveries=1)
        ids = [await queue.put(text, key=text) for text in ("failed", "running", "ready")]
        ids.append(await queue.put("delayed", at=datetime.max.replace(tzinfo=UTC), key="delayed"))
        await fail(queue)
        running = await queue.take(0)
        await cluster.sleep(2)
        stats = await queue.stats()
        assert stats == QueueStats(1, 1, 1, 1, pytest.approx(2, abs=0.2))
        assert [(job.id, job.state.encode(), job.key) for job in await queue.jobs()] == [
            (job.id, job.value, job.value) for job in [await queue.job(each) for each in ids]
        ]
        for state in ("failed", "running", "ready", "delayed"):
            assert [job.text for job in await queue.jobs(state, limit=1)] == [state]
        assert [await queue.job(each) for each in (-1, 0, 5, 10**30)] == [None] * 4
        assert not await queue.delete(running.id)
        assert [await queue.purge(state) for state in ("ready", "delayed", "failed")] == [1, 1, 1]
        await running.ack()
        assert [row.key async for row in client.range()] == [b"_recipes/queue/work/counter"]

    run(scenario, size=1)


@pytest.mark.deep
def test_a_tight_loop_is_reported_once(caplog):
    def warnings():
        return [record.getMessage() for record in caplog.records if record.name == "ostraka"]

    async def scenario(cluster):
        client = cluster.client()
        await client.queue("work").put("")
        for _ in range(7):
            await fail(client.queue("work", backoff=None, max_deliveries=None))
            await cluster.sleep(1.5)
        assert not warnings()
        for _ in range(20):
            await fail(client.queue("work", backoff=None, max_deliveries=None))
        (message,) = warnings()
        assert "job 1 of queue 'work'" in message and "backoff=" in message

    caplog.set_level("WARNING", "ostraka")
    run(scenario, size=1)


@pytest.mark.parametrize("attempts", [1, 9, 10**6])
def test_the_backoff_stays_within_its_bounds_and_has_jitter(attempts):
    waits = {Policy((1, 300)).wait(attempts, Random(seed)) for seed in range(20)}
    assert len(waits) == 20 and min(waits) >= 1 and max(waits) <= min(300, 2 ** min(attempts, 9))


def test_an_error_is_short_and_printable():
    class Unprintable(Exception):
        def __str__(self):
            raise RuntimeError

    assert describe("é\x1b[2J\n\0\ud800\u202e") == r"é\x1b[2J\n\x00\ud800\u202e"
    assert len(describe(ValueError("\0" * 10**6))) == ERROR_CHARACTERS_MAX
    assert "Unprintable" in describe(Unprintable())


@pytest.mark.parametrize(
    ("backoff", "max_deliveries"),
    [(5, None), ((1, 2, 3), None), ((0, 1), None), ((2, 1), None), ((1, float("inf")), None), (None, 0), (None, 2.5)],
)
def test_an_invalid_policy_is_rejected(backoff, max_deliveries):
    with pytest.raises((TypeError, ValueError), match=r"(backoff|max_deliveries) must"):
        Policy.checked(backoff, max_deliveries)
