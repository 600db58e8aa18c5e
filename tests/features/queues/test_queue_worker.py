"""`Queue.run` of the asyncio client, against a simulated cluster."""

import asyncio
import logging
from collections import Counter
from contextlib import suppress

import pytest

from ostraka._aio.queue import worker
from ostraka._aio.queue.moves import Ending
from ostraka._aio.queue.remote import POLL_S, RemoteTake
from ostraka._aio.queue.worker_sources import PROBE_INTERVAL_S
from ostraka.errors import ClientClosed, JobLost, OutcomeUnknown, PermissionDenied, Retryable
from ostraka.txn import Enqueue, Increment
from tests.client.aio.recipes.recipe_steps import counting_requests, losing_one_response
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation

HOUR_S = 3600


async def filled(client, *values, name="work", **options):
    queue = client.queue(name, **{"backoff": (HOUR_S, HOUR_S), "max_deliveries": 5, **options})
    for value in values:
        await queue.put(value)
    return queue


async def summary(queue):
    return [(job.text, job.state, job.attempts) for job in await queue.jobs()]


def warnings(caplog):
    return [each.getMessage() for each in caplog.records if each.name == "ostraka" and each.levelno >= logging.WARNING]


class Sleeper:
    """A handler that sleeps for the number of seconds in the job."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.started = []
        self.finished = []

    async def __call__(self, job):
        self.started.append(job)
        await self._cluster.sleep(job.json())
        self.finished.append(job.text)


@pytest.mark.scaled
@pytest.mark.parametrize("burst", [False, True])
def test_no_more_jobs_are_claimed_than_can_run(burst):
    async def scenario(cluster):
        queue, handler = await filled(cluster.client(), *["2"] * 7), Sleeper(cluster)
        running = asyncio.create_task(queue.run(handler, concurrency=3, burst=burst))
        await cluster.sleep(1)
        assert Counter(job.state for job in await queue.jobs()) == {"running": 3, "ready": 4}
        await cluster.sleep(6)
        assert (len(handler.finished), await queue.size(), running.done()) == (7, 0, burst)
        queue.stop()
        await running

    run(scenario)


@pytest.mark.scaled
@pytest.mark.parametrize("error", [KeyError("address"), SystemExit(3), asyncio.CancelledError(), JobLost("another")])
def test_any_exception_is_logged_and_costs_an_attempt_but_no_slot(error, caplog):
    async def handler(job):
        if job.text == "bad":
            raise error

    async def scenario(cluster):
        queue = await filled(cluster.client(), "bad", "good")
        await queue.run(handler, burst=True)
        assert await summary(queue) == [("bad", "delayed", 1)]
        assert type(error).__name__ in (await queue.job(1)).error

    run(scenario)
    (record,) = [each for each in caplog.records if each.exc_info]
    assert record.exc_info[1] is error
    assert record.getMessage().startswith("job 1 of queue 'work' has failed in attempt 1: ")


def test_by_default_a_failing_job_lets_the_others_run_and_is_set_aside():
    async def scenario(cluster):
        queue = cluster.client().queue("work")
        await queue.put_many(["not a number", "0"])
        running = asyncio.create_task(queue.run(Sleeper(cluster)))

        await cluster.sleep(0.9)
        assert await summary(queue) == [("not a number", "delayed", 1)]

        while (job := await queue.job(1)).state != "failed":
            await cluster.sleep(0.5)
            await queue.reschedule(1, delay=0)
        assert job.attempts == 10
        queue.stop()
        await running

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("backoff", [None, (1, 300)])
@pytest.mark.parametrize("value", ["not a number", "100"])
def test_a_failure_that_blocks_the_queue_names_the_remedy(backoff, value, caplog):
    async def scenario(cluster):
        queue = await filled(cluster.client(), value, backoff=backoff, max_deliveries=None)
        running = asyncio.create_task(queue.run(Sleeper(cluster), time_limit=0.5))
        await cluster.sleep(1)
        queue.stop()
        await running

    run(scenario, size=1)
    assert ("remove backoff=None" in warnings(caplog)[0]) == (backoff is None)


@pytest.mark.deep
def test_a_handler_can_finish_its_job_and_a_burst_includes_the_jobs_that_it_adds(caplog):
    async def scenario(cluster):
        async def handler(job):
            if job.text == "later":
                return await job.release(delay=60)
            await cluster.sleep(1)
            return await job.ack(Increment("done"), *[Enqueue(queue, "child")] * 3 * (job.text == "parent"))

        queue = await filled(client := cluster.client(), "later", "parent")
        began = cluster.now
        await queue.run(handler, concurrency=3, burst=True)
        assert cluster.now - began < 3
        assert ((await client.get("done")).json(), await summary(queue)) == (4, [("later", "delayed", 1)])

    run(scenario)
    assert warnings(caplog) == []


@pytest.mark.deep
def test_a_job_is_released_if_its_handler_hides_a_failed_acknowledgement():
    async def handler(job):
        with losing_one_response("txn", is_applied=False), suppress(OutcomeUnknown):
            await job.ack(Increment("done"))

    async def scenario(cluster):
        queue = await filled(cluster.client(), "job")
        await queue.run(handler, burst=True)
        assert await summary(queue) == [("job", "delayed", 1)]

    run(scenario)


@pytest.mark.deep
def test_a_job_that_always_fails_does_not_spin_in_a_queue_without_a_backoff():
    async def scenario(cluster):
        queue = await filled(cluster.client(), "not JSON", backoff=None, max_deliveries=None)
        running = asyncio.create_task(queue.run(handler := Sleeper(cluster)))
        await cluster.sleep(5)
        queue.stop()
        await running
        assert 4 <= len(handler.started) <= 7

    run(scenario)


@pytest.mark.deep
def test_a_stopped_worker_finishes_what_it_can_and_releases_the_rest_without_using_an_attempt():
    async def scenario(cluster):
        queue, handler = await filled(cluster.client(), "3", "100", "0"), Sleeper(cluster)
        running = asyncio.create_task(queue.run(handler, concurrency=2, shutdown_timeout=5))
        await cluster.sleep(1)
        queue.stop()
        stopped_at = cluster.now
        await running
        assert 5 <= cluster.now - stopped_at < 6
        assert (handler.finished, await summary(queue)) == (["3"], [("100", "ready", 0), ("0", "ready", 0)])
        await queue.run(handler)
        assert len(handler.started) == 2

    run(scenario)


@pytest.mark.scaled
@pytest.mark.parametrize("queues", [1, 2])
@pytest.mark.parametrize("ending", ["stop", "cancel"])
def test_a_job_that_arrives_during_the_shutdown_is_finished_or_unused(ending, queues):
    async def scenario(cluster):
        client, producer, outcomes = cluster.client(), cluster.client(), set()
        for step in range(16):
            served = [await filled(client, name=f"{step}/{number}") for number in range(queues)]
            running = asyncio.create_task(served[0].run(handler := Sleeper(cluster), lower_priority=served[1:]))
            await cluster.sleep(0.1)
            putting = asyncio.create_task(producer.queue(served[-1].name).put("0"))
            await cluster.sleep(0.0005 * 1.4**step)
            served[-1].stop() if ending == "stop" else running.cancel()
            await asyncio.wait([running, putting])
            await cluster.sleep(0.2)
            assert await summary(served[-1]) == ([] if handler.finished else [("0", "ready", 0)])
            outcomes.add(bool(handler.finished))
        assert outcomes == {False, True}

    run(scenario, size=1)


@pytest.mark.deep
def test_cancelling_the_worker_releases_its_jobs_before_it_returns():
    async def scenario(cluster):
        queue = await filled(cluster.client(), "100")
        running = asyncio.create_task(queue.run(Sleeper(cluster), concurrency=2))
        await cluster.sleep(1)
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
        assert await summary(queue) == [("100", "ready", 0)]

    run(scenario)


@pytest.mark.deep
def test_the_time_limit_cancels_a_handler_and_uses_an_attempt_even_inside_the_block_of_the_job():
    async def scenario(cluster):
        async def handler(job):
            async with job:
                await cluster.sleep(job.json())

        queue = await filled(cluster.client(), "100", "1")
        await queue.run(handler, time_limit=2, burst=True)
        assert await summary(queue) == [("100", "delayed", 1)]
        assert (await queue.job(1)).error == "the handler exceeded its time limit of 2 s"

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("is_postponed", [False, True])
@pytest.mark.parametrize(
    ("event", "problem"),
    [
        ("time limit", "the handler exceeded its time limit of 2 s"),
        ("shutdown", "the worker was stopped before the handler returned"),
        ("exception", "KeyError: 'address'"),
    ],
)
def test_a_job_that_its_handler_has_finished_is_not_reported_as_failed(event, problem, is_postponed, caplog):
    async def scenario(cluster):
        async def handler(job):
            jobs.append(job)
            await (job.postpone(HOUR_S) if is_postponed else job.ack())
            if event == "exception":
                raise KeyError("address")
            if event == "shutdown":
                queue.stop()
            await cluster.sleep(100)

        queue, jobs = await filled(cluster.client(), "a"), []
        await queue.run(handler, time_limit=2, shutdown_timeout=1, burst=True)
        assert await summary(queue) == ([("a", "delayed", 0)] if is_postponed else [])
        assert warnings(caplog) == [f"job 1 of queue 'work' was already acknowledged or released, but then: {problem}"]
        assert not jobs[0].lost

    run(scenario, size=1)


def test_a_job_whose_acknowledgement_is_in_flight_at_the_time_limit_is_not_reported_as_failed(caplog):
    async def scenario(cluster):
        async def handler(job):
            cluster.nodes[0].kill()
            await job.ack()

        queue = await filled(cluster.client(timeout=10), "a")
        running = asyncio.create_task(queue.run(handler, time_limit=2))
        await cluster.sleep(3)
        assert [each for each in warnings(caplog) if "time limit" in each] == [
            "job 1 of queue 'work' may run again, because its acknowledgement was not confirmed in time: "
            "the handler exceeded its time limit of 2 s"
        ]
        queue.stop()
        await running

    run(scenario, size=1)


@pytest.mark.deep
def test_handlers_that_ignore_the_time_limit_lose_their_jobs_and_finally_end_the_worker(monkeypatch):
    monkeypatch.setattr(worker, "STUCK_HANDLERS_MAX", 1)

    async def scenario(cluster):
        async def handler(job):
            jobs.append(job)
            with suppress(asyncio.CancelledError):
                await cluster.sleep(100)
            await cluster.sleep(100)

        queue, jobs = await filled(cluster.client(), *"abcd"), []
        with pytest.raises(RuntimeError, match="3 handlers still run after their time limit"):
            await queue.run(handler, time_limit=1)
        assert [job.lost for job in jobs] == [True] * 3
        with pytest.raises(JobLost, match="exceeded its time limit"):
            await jobs[0].ack()
        assert Counter(job.state for job in await queue.jobs()) == {"delayed": 3, "ready": 1}

    run(scenario)


@pytest.mark.deep
def test_a_worker_reports_an_outage_once_and_does_not_repeat_the_job_that_ended_during_it(caplog):
    async def scenario(cluster):
        queue, handler = await filled(cluster.client(timeout=1), "2"), Sleeper(cluster)
        running = asyncio.create_task(queue.run(handler, concurrency=2))
        await cluster.sleep(1)
        for node in cluster.nodes:
            node.kill()
        await cluster.sleep(30)
        for node in cluster.nodes:
            node.start()
        await cluster.sleep(10)
        await queue.put("0")
        await cluster.sleep(1)
        assert (handler.finished, await queue.size()) == (["2", "0"], 0)
        queue.stop()
        await running

    run(scenario)
    reports = [each.partition(",")[0] for each in warnings(caplog) if each.startswith("queue 'work' is")]
    assert reports == ["queue 'work' is unavailable", "queue 'work' is available again"]


@pytest.mark.deep
@pytest.mark.parametrize("fate", ["acknowledged", "ready", "delayed", "failed"])
def test_a_lost_response_is_reported_only_if_the_job_still_exists(fate, monkeypatch, caplog):
    send = RemoteTake.send_after_ack
    endings = {"ready": worker.UNUSED, "delayed": Ending.of("error"), "failed": Ending.fatal("error")}

    async def scenario(cluster):
        async def lossy(take, claim):
            await (claim._mover.put_back(claim.job, endings[fate]) if fate in endings else send(take, claim))
            queue.stop()
            raise OutcomeUnknown("the leader has died")

        monkeypatch.setattr(RemoteTake, "send_after_ack", lossy)
        queue = await filled(cluster.client(), "0")
        await queue.run(Sleeper(cluster))
        assert [job.state for job in await queue.jobs()] == [fate] * (fate in endings)

    run(scenario, size=1)
    assert any("may run again" in each for each in warnings(caplog)) if fate in endings else not warnings(caplog)


@pytest.mark.deep
def test_an_outage_does_not_delay_the_shutdown_for_long(caplog):
    async def scenario(cluster):
        queue = await filled(cluster.client(timeout=1), "2", "100")
        running = asyncio.create_task(queue.run(Sleeper(cluster), concurrency=3, shutdown_timeout=3))
        await cluster.sleep(1)
        for node in cluster.nodes:
            node.kill()
        queue.stop()
        await cluster.until(running.done, 3 + 1 + worker.CLEANUP_S + 0.1)
        await running

    run(scenario)
    assert any(each.startswith("job 1 of queue 'work' may run again") for each in warnings(caplog))


@pytest.mark.deep
def test_a_burst_does_not_mistake_an_outage_for_an_empty_queue():
    async def scenario(cluster):
        queue, handler = await filled(cluster.client(timeout=1), "0"), Sleeper(cluster)
        cluster.cut_off(cluster.nodes, 10, clients_too=True)
        await queue.run(handler, concurrency=2, burst=True)
        assert handler.finished == ["0"]

    run(scenario)


@pytest.mark.deep
def test_closing_the_client_ends_a_busy_worker():
    async def scenario(cluster):
        queue = await filled(client := cluster.client(), "100")
        running = asyncio.create_task(queue.run(Sleeper(cluster)))
        await cluster.sleep(1)
        await client.close()
        await cluster.until(running.done, 1)
        assert isinstance(running.exception(), ClientClosed)

    run(scenario)


@pytest.mark.deep
def test_a_permanent_error_is_raised_after_the_running_jobs_have_finished():
    async def scenario(cluster):
        async def denied(timeout=None):
            raise PermissionDenied("the role was revoked")

        first, second = await filled(client := cluster.client(), "3"), await filled(client, name="denied")
        second.take = denied
        with pytest.raises(PermissionDenied):
            await first.run(handler := Sleeper(cluster), concurrency=2, lower_priority=[second])
        assert (handler.finished, await first.size()) == (["3"], 0)

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize(("rotate", "expected"), [(False, "aaabAbcc"), (True, "abcabcaA")])
def test_queues_are_served_by_priority_or_in_turn(rotate, expected):
    async def scenario(cluster):
        async def handler(job):
            order.append(job.text)
            if (job.queue, job.id) == ("b", 1):
                await high.put("A")

        client, order = cluster.client(), []
        high, *others = [await filled(client, *values, name=values[0]) for values in ("aaa", "bb", "cc")]
        await high.run(handler, lower_priority=others, rotate=rotate, burst=True)
        assert "".join(order) == expected

    run(scenario)


@pytest.mark.deep
def test_idle_slots_cost_nothing_and_a_backlog_fills_them_from_the_higher_queue():
    async def scenario(cluster):
        high, low = await filled(client := cluster.client()), await filled(client, name="low")
        urgent, other = Sleeper(cluster), Sleeper(cluster)
        running = asyncio.create_task(high.run(urgent, concurrency=20, lower_priority={low: other}))
        await cluster.sleep(1)
        with counting_requests(client) as requests:
            await cluster.sleep(60)  # This is a multiple of both intervals, so their phases do not matter.
        requests_per_queue = 60 / POLL_S + 60 / PROBE_INTERVAL_S
        assert requests.total() <= 2 * requests_per_queue

        await client.txn(then=[Enqueue(queue, "5") for queue in (low, high) for _ in range(20)])
        await cluster.sleep(1)
        assert len(urgent.started) + len(other.started) == 20
        assert len(other.started) <= 1
        await cluster.sleep(11)
        assert (len(urgent.finished), len(other.finished)) == (20, 20)
        assert {job.attempts for job in urgent.started + other.started} == {1}
        low.stop()
        await running

    run(scenario)


@pytest.mark.deep
def test_an_unavailable_queue_does_not_slow_the_others():
    async def scenario(cluster):
        async def unavailable(*arguments):
            await cluster.sleep(5)
            raise Retryable("the shard has no leader")

        high, low = await filled(client := cluster.client(), "0"), await filled(client, *"0" * 20, name="low")
        get, handler = client.get, Sleeper(cluster)
        high.take = unavailable
        high._own_calls.get = lambda key: unavailable() if key == high._keys.jobs else get(key)
        running = asyncio.create_task(high.run(handler, lower_priority=[low]))
        await cluster.until(lambda: len(handler.finished) == 20, 7)
        del high.take, high._own_calls.get
        await cluster.until(lambda: len(handler.finished) == 21, 7)
        high.stop()
        await running

    run(scenario)


@pytest.mark.deep
def test_a_typed_worker_skips_invalid_jobs_and_decodes_each_queue_with_its_type():
    async def scenario(cluster):
        async def handler(job):
            values.append((job.queue, job.value))

        client, values = cluster.client(), []
        numbers, lists = client.typed(int).queue("numbers"), client.typed(list[str]).queue("lists")
        await numbers.raw.put("seven")
        await numbers.put(7)
        await lists.put(["x"])
        await numbers.run(handler, lower_priority={lists: handler}, burst=True)
        assert values == [("numbers", 7), ("lists", ["x"])]
        assert (await summary(numbers.raw), await lists.size()) == ([("seven", "delayed", 1)], 0)

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(5))
def test_workers_apply_each_effect_once_while_leaders_and_workers_are_stopped(seed):
    async def scenario(cluster):
        async def handler(job):
            await cluster.sleep(cluster.random.choice([0.1, 0.3, 0.3, 2]))
            await job.ack(Increment(f"done/{job.text}"))

        def start():
            first, second = (cluster_client.queue(name, ttl=2, backoff=(0.1, 0.2)) for name in "ab")
            return asyncio.create_task(first.run(handler, concurrency=3, time_limit=1, lower_priority=[second]))

        cluster_client = cluster.client(timeout=1)
        await cluster_client.txn(then=[Enqueue("ab"[number % 2], str(number)) for number in range(40)])
        workers = [start(), start()]
        for _ in range(3):
            await cluster.sleep(1)
            await cluster.until(lambda: cluster.leader is not None, 10)
            (leader := cluster.leader).kill()
            workers.pop(0).cancel()
            workers.append(start())
            await cluster.sleep(1)
            leader.start()
        await cluster.sleep(15)
        assert [row.json() async for row in cluster_client.range(prefix="done/")] == [1] * 40
        assert [each.cancel() for each in workers] == [True, True]
        await asyncio.wait(workers)

    run(scenario, seed=seed)
