"""A transaction acknowledges its jobs atomically with its writes, against a simulated cluster."""

import asyncio
from contextlib import nullcontext, suppress
from unittest.mock import patch

import pytest

from ostraka import Aborted, AnswerLost, Fenced, JobLost, OutcomeUnknown, PermissionDenied
from ostraka._aio.methods.own_calls import OwnCalls
from ostraka._core.calls.caller import ClusterCaller
from ostraka.txn import Increment, absent
from tests.simulation.stack.helpers.lease_owners import secure
from tests.simulation.stack.simulator.cluster import run
from tests.simulation.stack.workloads.recipes.queues import avoid_service

pytestmark = pytest.mark.simulation

ACCOUNT = "shop/account"
NAME = "shop/credits"


class Shop:
    """An account, and a queue with one job that credits it with 100."""

    def __init__(self, cluster, client):
        self.cluster = cluster
        self.client = client
        self.queue = client.queue(NAME, max_deliveries=3, backoff=None)
        self.runs = 0
        self.conflicts = 0
        """The number of further calls of `add` whose read becomes outdated."""

    async def add(self, tx, job):
        self.runs += 1
        found = await tx.get(ACCOUNT)
        if self.conflicts:
            self.conflicts -= 1
            with tx.outside():
                await self.client.put(ACCOUNT, found.value)
        tx.put(ACCOUNT, str(found.json() + job.json()))

    async def credit(self, job, client=None, **options):
        async def function(tx):
            await self.add(tx, job)
            tx.ack(job)

        await (client or self.client).transact(function, **options)

    async def work(self, function):
        await self.queue.run(self.client.transactional(function), burst=True, stop_on_sigterm=False)

    async def expire(self, job):
        await self.client.lease(id=job._claim.held.id).revoke()

    async def state(self):
        """Return the balance, followed by the state of each job."""
        return [(await self.client.get(ACCOUNT)).json(), *(job.state for job in await self.queue.jobs())]


@pytest.fixture(params=["one shard and the service", pytest.param("two shards and own claims", marks=pytest.mark.deep)])
def in_shop(request):
    """Return a decorator that runs `async def scenario(shop)`."""

    def start(scenario):
        async def prepared(cluster):
            shop = Shop(cluster, cluster.client())
            await shop.client.put(ACCOUNT, "0")
            await shop.queue.put("100", key="daily")
            if request.param.startswith("two"):
                await shop.client.split("s")
                avoid_service(shop.queue)
            await scenario(shop)

        run(prepared, size=1)

    return start


def warnings_of(caplog):
    return [each.message for each in caplog.records if each.name == "ostraka" and each.levelname != "INFO"]


@pytest.mark.deep
def test_concurrent_handlers_credit_each_job_once_and_log_nothing(in_shop, caplog):
    @in_shop
    async def _(shop):
        await shop.queue.put_many(["1"] * 7)
        await shop.queue.run(shop.credit, concurrency=4, burst=True, stop_on_sigterm=False)
        assert await shop.state() == [107]
        assert shop.runs > 8
        assert await shop.client.count() == 2  # The queue keeps only its counter.
        assert not shop.client._core.leasing.keeper.held

    assert not warnings_of(caplog)


@pytest.mark.deep
@pytest.mark.parametrize("conflicts", [0, 1])
def test_a_lost_claim_writes_nothing_and_is_not_retried(in_shop, conflicts):
    @in_shop
    async def _(shop):
        shop.queue = shop.client.queue(
            NAME, backoff=None, max_deliveries=None
        )  # Without a limit, the next claim has the same key.
        job = await shop.queue.take()
        await shop.expire(job)
        again = await shop.queue.take()

        shop.conflicts = conflicts
        with pytest.raises(JobLost):
            await shop.credit(job)
        assert (shop.runs, job.lost, await shop.state()) == (1, True, [0, "running"])

        await shop.credit(again)
        assert (again.lost, await shop.state()) == (False, [100])


@pytest.mark.deep
def test_a_lost_claim_is_not_retried_if_the_conflict_is_found_without_a_commit(in_shop):
    @in_shop
    async def _(shop):
        job = await shop.queue.take()
        await shop.expire(job)
        await shop.cluster.until(lambda: job.lost, 20)

        async def function(tx):
            await tx.get("other")
            await shop.add(tx, job)
            tx.ack(job)
            raise LookupError

        shop.conflicts = 1
        with pytest.raises(JobLost):
            await shop.client.transact(function)
        assert shop.runs == 1


def test_one_lost_job_leaves_the_others_held(in_shop):
    @in_shop
    async def _(shop):
        await shop.queue.put_many(["1", "2"])
        jobs = [await shop.queue.take() for _ in range(3)]
        await shop.expire(jobs[2])

        async def credit_all(tx):
            for job in jobs:
                await shop.add(tx, job)
                tx.ack(job)

        with pytest.raises(JobLost, match="job 3"):
            await shop.client.transact(credit_all)
        jobs.pop()
        await shop.client.transact(credit_all)
        assert await shop.state() == [101, "ready"]


@pytest.mark.deep
@pytest.mark.parametrize("failure", ["conflict", "exception", "require", "fence"])
def test_a_job_is_released_if_the_failure_of_its_transaction_is_caught(in_shop, failure):
    @in_shop
    async def _(shop):
        shop.conflicts = failure == "conflict"
        async with shop.queue.take() as job:
            with suppress(Aborted, Fenced, LookupError):
                async with shop.client.transaction(fence=("door", 1) if failure == "fence" else None) as tx:
                    tx.ack(job)
                    await shop.add(tx, job)
                    tx.require(absent(ACCOUNT if failure == "require" else "other"))
                    if failure == "exception":
                        raise LookupError
        assert await shop.state() == [0, "ready"]


@pytest.mark.deep
@pytest.mark.parametrize("fails", [False, True])
def test_a_retry_that_omits_the_ack_leaves_the_job_to_its_block(in_shop, fails):
    @in_shop
    async def _(shop):
        async def function(tx):
            if not shop.runs:
                await shop.add(tx, job)
                tx.ack(job)
            elif fails:
                raise LookupError

        shop.conflicts = 1
        async with shop.queue.take() as job:
            with suppress(LookupError):
                await shop.client.transact(function)
        assert await shop.state() == ([0, "ready"] if fails else [0])


@pytest.mark.deep
@pytest.mark.parametrize(("error", "is_applied"), [(OutcomeUnknown, False), (OutcomeUnknown, True), (AnswerLost, True)])
def test_a_transaction_can_be_repeated_after_an_unknown_outcome(in_shop, error, is_applied):
    @in_shop
    async def _(shop):
        job = await shop.queue.take()
        txn = shop.client._own_calls().txn

        async def lossy(*arguments, **options):
            if is_applied:
                await txn(*arguments, **options)
            raise error("the response was lost")

        with patch.object(OwnCalls, "txn", staticmethod(lossy)), pytest.raises(OutcomeUnknown):
            await shop.credit(job)
        with pytest.raises(OutcomeUnknown) if is_applied else nullcontext():
            await shop.credit(job)
        assert await shop.state() == [100]


@pytest.mark.deep
def test_a_handler_cannot_commit_after_its_time_limit(in_shop):
    @in_shop
    async def _(shop):
        async def handle(tx, job):
            await shop.add(tx, job)
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            with suppress(JobLost):
                tx.ack(job)

        await shop.queue.run(shop.client.transactional(handle), time_limit=0.2, burst=True, stop_on_sigterm=False)
        assert await shop.state() == [0, "failed"]


def test_a_successor_can_reuse_the_deduplication_key(in_shop):
    @in_shop
    async def _(shop):
        async with shop.queue.take() as job, shop.client.transaction() as tx:
            tx.ack(job)
            tx.enqueue(shop.queue, "5", key="daily")
            tx.enqueue(shop.queue, "6", key="weekly")
        assert [each.text for each in await shop.queue.jobs()] == ["5", "6"]
        assert await shop.queue.get_or_put("7", key="daily") == (2, False)


@pytest.mark.deep
@pytest.mark.parametrize("is_explicit", [False, True])
def test_a_job_that_a_run_has_taken_is_available_to_the_next_run(in_shop, is_explicit):
    @in_shop
    async def _(shop):
        async def function(tx):
            async with shop.queue.take(0) as job:
                await shop.add(tx, job)
                if is_explicit:
                    tx.ack(job)
            return job.attempts

        shop.conflicts = 1
        assert await shop.client.transact(function) == 1
        assert await shop.state() == [100]


def test_a_job_that_a_failed_block_has_taken_is_released(in_shop):
    @in_shop
    async def _(shop):
        shop.conflicts = 1
        with pytest.raises(Aborted):
            async with shop.client.transaction() as tx, shop.queue.take() as job:
                await shop.add(tx, job)
        assert (await shop.queue.take(1)).attempts == 2


@pytest.mark.deep
def test_the_block_of_a_job_joins_a_repeated_transaction(in_shop):
    @in_shop
    async def _(shop):
        job = await shop.queue.take()
        shop.conflicts = 1
        for _ in range(2):
            with suppress(Aborted):
                async with shop.client.transaction() as tx, job:
                    await shop.add(tx, job)
        assert await shop.state() == [100]


def test_a_plain_ack_joins_the_commit(in_shop, caplog):
    @in_shop
    async def _(shop):
        async def handle(tx, job):
            await shop.add(tx, job)
            result = await job.ack(count := Increment("count"))
            with tx.outside():
                assert await shop.state() == [0, "running"]
            with pytest.raises(RuntimeError, match="no results yet"):
                result[count]

        shop.conflicts = 1
        await shop.work(handle)
        assert (await shop.state(), (await shop.client.get("count")).text) == ([100], "1")

    assert not warnings_of(caplog)


@pytest.mark.deep
def test_a_plain_ack_before_the_write_survives_a_conflict(in_shop):
    @in_shop
    async def _(shop):
        async def handle(tx, job):
            await job.ack()
            await shop.add(tx, job)

        shop.conflicts = 1
        await shop.work(handle)
        assert await shop.state() == [100]


@pytest.mark.deep
def test_a_plain_ack_after_the_commit_takes_effect_immediately(in_shop, caplog):
    @in_shop
    async def _(shop):
        async def function(tx):
            await tx.get(ACCOUNT)
            tx.put("other", "")
            await tx.commit()
            assert (await job.ack(Increment(ACCOUNT, 100))).results == (100,)
            assert await shop.state() == [100]

        job = await shop.queue.take()
        await shop.client.transact(function)

    assert not warnings_of(caplog)


@pytest.mark.deep
def test_the_handlers_of_a_worker_do_not_join_a_transaction_around_it(in_shop):
    @in_shop
    async def _(shop):
        async with shop.client.transaction() as tx:
            tx.put("other", "")
            await shop.queue.run(lambda job: job.ack(), burst=True, stop_on_sigterm=False)
            with tx.outside():
                assert await shop.state() == [0]


@pytest.mark.deep
def test_a_job_that_cannot_be_acknowledged_prevents_the_writes(in_shop):
    @in_shop
    async def _(shop):
        job = await shop.queue.take()
        with patch.object(ClusterCaller, "cluster", property(id)), pytest.raises(ValueError, match="another cluster"):
            await shop.credit(job, shop.cluster.client())

        tx = shop.client.transaction()
        with pytest.raises(TypeError, match="job must come from"):
            tx.ack(job.id)
        await shop.add(tx, job)
        tx.ack(job)
        await job.release()
        with pytest.raises(RuntimeError, match="already acknowledged or released"):
            await tx.commit()
        assert await shop.state() == [0, "ready"]


@pytest.mark.deep
def test_the_user_of_the_transaction_needs_the_permissions_for_the_queue():
    async def scenario(cluster):
        admin, token = await secure(cluster, "read,write")
        user = cluster.client(token=token)
        shop = Shop(cluster, admin)
        await admin.put(ACCOUNT, "0")
        await admin.queue("secret").put("1")
        await shop.queue.put_many(["10", "100"])

        with pytest.raises(PermissionDenied):
            await shop.credit(await admin.queue("secret").take(), user)
        for taker in (user, admin):
            shop.conflicts = 1
            await shop.credit(await taker.queue(NAME).take(), user)
        assert (await shop.state(), await admin.queue("secret").size()) == ([110], 1)

    run(scenario, size=1)


@pytest.mark.scaled
@pytest.mark.parametrize("descending", [False, True])
def test_transactions_that_compete_for_one_end_of_a_range_take_turns(descending):
    async def scenario(cluster):
        clients = [cluster.client() for _ in range(20)]
        await clients[0].put_many({f"line/{number:02}": "" for number in range(60)})
        await clients[0].split("line/30")
        runs = []

        async def pop(tx):
            runs.append(None)
            (row,) = await tx.range(prefix="line/", limit=1, descending=descending)
            tx.delete(row.key)
            return row.key

        async def pop_twice(client):
            return [await client.transact(pop) for _ in range(2)]

        popped = await asyncio.gather(*map(pop_twice, clients))
        assert len({key for keys in popped for key in keys}) == 40
        assert len(runs) <= 3 * 40

    run(scenario, size=1)
