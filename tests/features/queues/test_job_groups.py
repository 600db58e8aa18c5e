"""The jobs of a group run one at a time and in order, against a simulated cluster."""

import asyncio
from collections import defaultdict
from unittest.mock import patch

import pytest

from ostraka._aio.queue.cluster_time import read_ms
from ostraka._aio.queue.moves import Mover
from ostraka._aio.queue.producer import ENQUEUE
from ostraka._aio.queue.remote import TAKE
from ostraka._protocol import queue_counts
from ostraka._protocol.queue_keys import Keys
from ostraka._protocol.recipe_keys import GROUP
from ostraka.errors import NotUpgraded, QueueEmpty
from ostraka.txn import Delete, Put
from ostraka.v1 import queue_pb2 as pb
from ostraka_server.services.queues import lanes
from ostraka_server.services.queues.census import INTERVAL_S
from tests.client.aio.recipes.recipe_steps import counting_requests, drain, expire, keys, started
from tests.simulation.stack.helpers.upgrades import from_older_releases, until_upgraded
from tests.simulation.stack.simulator.cluster import DEFAULTS, run

pytestmark = pytest.mark.simulation

KEYS = Keys("work")


async def work_queue(cluster, **options):
    await until_upgraded(cluster)
    client = cluster.client()
    return client, client.queue("work", **options)


async def states(queue):
    return [(job.text, job.state) for job in await queue.jobs()]


async def assert_empty(queue):
    with pytest.raises(QueueEmpty):
        await queue.take(0)


def test_groups_run_concurrently_and_each_one_job_at_a_time():
    async def scenario(cluster):
        client, queue = await work_queue(cluster)
        await queue.put("a1", group="a")
        await queue.put_many(["a2", "a3"], group="a")
        async with client.transaction() as tx:
            tx.enqueue(queue, "b1", group=b"a/\xff%2F")
            tx.enqueue(queue, "b2", group=b"a/\xff%2F")
        assert await queue.size() == 5

        first, second = await queue.take(0), await queue.take(0)
        assert [(job.text, job.group) for job in (first, second)] == [("a1", b"a"), ("b1", b"a/\xff%2F")]
        await assert_empty(queue)

        waiting = await started(cluster, queue.take(5))
        await second.ack()
        async with await waiting as job:
            assert job.text == "b2"
        await first.ack()
        assert await drain(queue) == ["a2", "a3"]
        assert await keys(client) == [KEYS.counter]

    run(scenario, size=1)


def test_a_waiting_worker_gets_the_first_job_of_a_new_group():
    async def scenario(cluster):
        _, queue = await work_queue(cluster)
        await queue.put("delayed", delay=3600)
        for pause_s in (0, 0, lanes.IDLE_S + 1):
            waiting = await started(cluster, queue.take(60))
            await cluster.sleep(pause_s)
            await queue.put("job", group="g")
            await cluster.until(waiting.done, 0.2)
            await waiting.result().ack()

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("policy", [{}, {"backoff": None, "max_deliveries": None}])
def test_a_job_keeps_its_turn_through_a_delay_a_retry_and_the_death_of_its_worker(policy):
    async def scenario(cluster):
        client, queue = await work_queue(cluster, **policy)
        await queue.put("first", group="g", delay=1)
        await queue.put("second", group="g")
        await assert_empty(queue)
        for end in (lambda job: job.release(), lambda job: expire(client, job), lambda job: job.ack()):
            job = await queue.take(10)
            assert job.text == "first"
            await end(job)
        assert await drain(queue) == ["second"]

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("remedy", ["retry", "retry_failed", "delete", "purge"])
def test_a_failed_job_visibly_holds_up_only_its_group(remedy):
    async def scenario(cluster):
        client, queue = await work_queue(cluster)
        failed, _ = await queue.put_many(["first", "second"], group="g")
        await (await queue.take(0)).fail("no")
        await queue.put("other", group="h")
        assert await drain(queue) == ["other"]
        stats = await queue.stats()
        assert (stats.failed, stats.waiting, stats.blocked_groups) == (1, 1, 1)
        assert [(job.key, job.group) for job in await queue.jobs()] == [(None, b"g")] * 2

        arguments = {"retry": [failed], "delete": [failed], "purge": ["failed"]}.get(remedy, [])
        assert await getattr(queue, remedy)(*arguments)
        assert not (await queue.stats()).blocked_groups
        assert await drain(queue) == (["first", "second"] if "retry" in remedy else ["second"])
        assert await keys(client) == [KEYS.counter]

    run(scenario, size=1)


def test_the_metrics_count_waiting_jobs_and_blocked_groups():
    async def scenario(cluster):
        _, queue = await work_queue(cluster)
        await queue.put("plain")
        await (await queue.take(0)).fail("no")
        await queue.put_many(["a", "b", "c"], group="g")
        await (await queue.take(0)).fail("no")
        await cluster.sleep(2 * INTERVAL_S)
        count = cluster.must_lead.up.node.serving.census.counts[b"work"]
        assert (count.failed, count.waiting, count.blocked_groups) == (2, 2, 1)
        assert count.oldest_ready_age_s >= INTERVAL_S - 1

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize(("ready", "delayed"), [(0, 0), (3, 0), (40, 0), (0, 3), (3, 40)])
def test_stats_finds_the_oldest_job_behind_a_long_lane(ready, delayed):
    async def scenario(cluster):
        client, queue = await work_queue(cluster)
        await read_ms(client._core, 5)  # The first job of a client has no time otherwise.
        await queue.put("oldest", group="z")
        await cluster.sleep(5)
        await queue.put_many([""] * 40, group="a")
        await queue.put_many([""] * ready)
        await queue.put_many([""] * delayed, delay=60)
        with patch.object(queue_counts, "PAGE_KEYS", 10):
            stats = await queue.stats()
        assert (stats.ready, stats.delayed, stats.waiting) == (ready, delayed, 41)
        assert stats.oldest_age == pytest.approx(5, abs=0.5)

    run(scenario, size=1)


def test_a_waiting_job_can_be_found_rescheduled_and_deleted_without_freeing_its_group():
    async def scenario(cluster):
        _, queue = await work_queue(cluster)
        ids = await queue.put_many(["a", "b", "c", "d", "e"], group="g")
        running = await queue.take(0)
        assert (await queue.job(ids[1])).state == "waiting"
        assert await queue.delete(ids[1]) and await queue.reschedule(ids[2], delay=2)
        assert not await queue.retry(ids[3])
        await assert_empty(queue)

        await running.ack()
        await assert_empty(queue)
        assert await states(queue) == [("c", "delayed"), ("d", "waiting"), ("e", "waiting")]
        async with queue.take(3) as job:
            assert job.text == "c" and await queue.purge("waiting") == 2
            await queue.put("f", group="g")
            await assert_empty(queue)
        assert await drain(queue) == ["f"]

    run(scenario, size=1)


def test_a_group_gets_its_turn_while_plain_jobs_are_always_ready():
    async def scenario(cluster):
        _, queue = await work_queue(cluster)
        await queue.put_many([""] * 60)
        await (await queue.take(0)).ack()
        await queue.put("grouped", group="g")
        await cluster.sleep(1)
        await (await queue.take(0)).ack()
        assert (await queue.stats()).waiting == 0

    run(scenario, size=1)


def test_a_slow_admission_delays_no_ready_job_and_is_not_mistaken_for_an_empty_queue():
    admit = lanes.Lanes.admit
    admission_s = 1.0

    async def slow_admit(self, position):
        await self._client._core.clock.sleep(admission_s)
        return await admit(self, position)

    async def scenario(cluster):
        _, queue = await work_queue(cluster)
        await queue.put_many(["a1", "a2"], group="a")
        for group in "bcd":
            await queue.put(group, group=group)
        await (await queue.take(0)).ack()

        with patch.object(lanes.Lanes, "admit", slow_admit):
            began = cluster.now
            ready = [await queue.take(0) for _ in range(3)]
            assert [job.text for job in ready] == ["b", "c", "d"]
            assert cluster.now - began < admission_s
            ready.append(await queue.take(0))
        assert ready[-1].text == "a2"
        for job in ready:
            await job.ack()

    run(scenario, size=1)


def test_a_slow_promotion_delays_no_ready_job_and_is_not_mistaken_for_an_empty_queue():
    promote = Mover.promote
    promotion_s = 1.0

    async def slow_promote(self, limit):
        await self.client._core.clock.sleep(promotion_s)
        return await promote(self, limit)

    async def scenario(cluster):
        _, queue = await work_queue(cluster)
        await queue.put_many(["a", "b", "c"])
        await queue.put("delayed", delay=0.1)
        await cluster.sleep(0.2)

        with patch.object(Mover, "promote", slow_promote):
            began = cluster.now
            ready = [await queue.take(0) for _ in range(3)]
            assert cluster.now - began < promotion_s
            ready.append(await queue.take(0))
        assert [job.text for job in ready] == ["a", "b", "c", "delayed"]
        for job in ready:
            await job.ack()

    run(scenario, size=1)


@pytest.mark.deep
@pytest.mark.parametrize("split", [None, KEYS.failed, KEYS.waiting, KEYS.lane(GROUP + b"3") + b"01"])
def test_every_lane_keeps_its_order_across_small_pages_and_a_split(split):
    async def scenario(cluster):
        client, queue = await work_queue(cluster)
        sizes = {b"%d" % group: size for group, size in enumerate((1, 9, 2, 7, 3, 1, 4))}
        for group, size in sizes.items():
            await queue.put_many(map(str, range(size)), group=group)
        seen = defaultdict(list)

        async def handle(job):
            seen[job.group].append(job.json())
            if job.group == b"1" and job.text == "1":
                if split:
                    await client.split(split)
                await queue.put("7", group="3")

        await queue.run(handle, concurrency=3, burst=True, stop_on_sigterm=False)
        assert seen == {group: list(range(size + (group == b"3"))) for group, size in sizes.items()}

    with patch.multiple(lanes, SCAN_KEYS=3, KNOWN_JOBS_MAX=2, LANES_PER_ROUND=2, LOCAL_READS_MAX=1):
        run(scenario, size=1)


@pytest.mark.deep
def test_groups_with_the_largest_values_advance_and_a_round_reads_only_some_of_them():
    groups = 7
    value = bytes(DEFAULTS["limits"].value_bytes_max)
    admit, read_first = lanes.Lanes.admit, lanes.Lanes._read_first
    values_by_round = []

    async def counting_rounds(self, position):
        values_by_round.append(0)
        return await admit(self, position)

    async def counting_values(self, *arguments, **options):
        rows = await read_first(self, *arguments, **options)
        values_by_round[-1] += sum(row.value == value for row in rows if row)
        return rows

    async def scenario(cluster):
        _, queue = await work_queue(cluster)
        for group in range(groups):
            await queue.put(value, group=str(group))
        await queue.put(value, group="0")
        for _ in range(groups + 1):
            async with queue.take(0) as job:
                assert job.value == value
        assert max(values_by_round) == 4

    with (
        patch.multiple(lanes, LOCAL_READS_MAX=2, VALUES_TOGETHER_MAX=3 * len(value)),
        patch.object(lanes.Lanes, "admit", counting_rounds),
        patch.object(lanes.Lanes, "_read_first", counting_values),
    ):
        run(scenario, size=1, **DEFAULTS)


@pytest.mark.deep
def test_the_small_values_of_many_groups_are_read_with_one_request():
    groups = 100

    async def scenario(cluster):
        _, queue = await work_queue(cluster)
        await asyncio.gather(*(queue.put("job", group=str(group)) for group in range(groups)))
        with counting_requests() as counts:
            job = await queue.take(0)
        assert (await queue.stats()).waiting == 0
        assert counts["gets"] == 1
        await job.ack()

    run(scenario, size=1)


@pytest.mark.deep
def test_blocked_groups_cost_the_other_jobs_no_requests():
    async def requests_next_to(cluster, client, blocked):
        queue = client.queue(f"work {blocked}")
        await asyncio.gather(*(queue.put_many(["", ""], group=str(group)) for group in range(blocked)))
        await queue.run(lambda job: job.fail("no"), concurrency=10, burst=True, stop_on_sigterm=False)
        await assert_empty(queue)
        await queue.put_many([""] * 10, group="free")
        with counting_requests() as counts:
            assert len(await drain(queue)) == 10
        return counts.total()

    async def scenario(cluster):
        client, _ = await work_queue(cluster)
        assert await requests_next_to(cluster, client, 100) <= 1.1 * await requests_next_to(cluster, client, 1)

    run(scenario, size=1)


def test_a_group_survives_what_the_sdk_of_the_previous_release_does_to_a_failed_job():
    async def scenario(cluster):
        client, queue = await work_queue(cluster)
        marker = KEYS.marker(GROUP + b"g")
        first, *_ = await queue.put_many(["a", "b", "c", "d"], group="g")

        # Its worker frees the group. The retried job then waits for the running one, and goes ahead of the others.
        await (await queue.take(0)).fail("no")
        await client.delete(marker)
        async with queue.take(0) as job:
            assert job.text == "b" and await queue.retry(first)
            await assert_empty(queue)
        job = await queue.take(0)
        assert (job.text, job.deliveries, job.attempts) == ("a", 2, 1)

        # Its `delete` leaves the marker behind.
        await job.fail("no")
        waiting = await started(cluster, queue.take(5))
        await client.txn(then=[Delete((await client.get(marker)).value)])
        await (await waiting).ack()
        assert await drain(queue) == ["d"]

    run(scenario, size=1)


def test_a_deleted_key_that_was_no_job_does_not_stop_the_groups():
    async def scenario(cluster):
        client, queue = await work_queue(cluster)
        await queue.put_many(["a", "b"], group="g")
        await (await queue.take(0)).ack()
        await client.txn(then=[Put(KEYS.waiting + b"stray", ""), Put(KEYS.failed + b"stray", "")])
        await client.txn(then=[Delete(KEYS.waiting + b"stray"), Delete(KEYS.failed + b"stray")])
        assert await drain(queue) == ["b"]

    run(scenario, size=1)


def test_a_client_in_another_language_adds_and_takes_grouped_jobs():
    async def scenario(cluster):
        client, queue = await work_queue(cluster)
        caller, address = client._core.caller, cluster.must_lead.address
        for value in (b"1", b"2"):
            request = pb.EnqueueJobRequest(put={"queue": b"work", "value": value}, group=b"g")
            assert (await caller.call_node(address, ENQUEUE, request, timeout=5)).is_new
        taken = await caller.call_node(address, TAKE, pb.TakeJobsRequest(queue=b"work", count=5), timeout=5)
        assert [(job.value, job.group) for job in taken.jobs] == [(b"1", b"g")]
        assert await states(queue) == [("1", "running"), ("2", "waiting")]

    run(scenario, size=1)


def test_a_group_is_rejected_until_the_upgrade_is_finished():
    async def scenario(cluster):
        queue = cluster.client().queue("work")
        with pytest.raises(NotUpgraded):
            await queue.put("job", group="g")
        assert not await queue.size()

    from_older_releases(scenario, size=1)
