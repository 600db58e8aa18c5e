"""Every call that ends a job inside a transaction function first validates the function's reads.

A write that follows a read stands for a replaced leader here, because a validation cannot distinguish the two. The
scenarios are coroutines, which `Side` runs with the blocking and with the asyncio client.
"""

import asyncio
import inspect
from contextlib import suppress
from unittest.mock import patch

import pytest

import ostraka
from ostraka import aio
from ostraka._aio.transactions.read_set import ReadSet
from ostraka._core.calls.batcher import Batcher
from ostraka._util.clock import BootClock
from ostraka.errors import Aborted, NoLeader, OutcomeUnknown
from ostraka.txn import Put
from tests.client.internals import lease_of_job
from tests.rigs.transport.real_node import ADDRESS, NodeTransport


class MissingOrder(Exception):
    """An application's own error."""


async def done(result):
    """Return the result of a call of either client."""
    return await result if inspect.isawaitable(result) else result


async def in_block(job, error=None):
    if hasattr(job, "__aenter__"):
        async with job:
            if error:
                raise error
    else:
        with job:
            if error:
                raise error


ENDINGS = {
    "ack": (lambda job: job.ack(), []),
    "ack with operations": (lambda job: job.ack(Put("receipt", "")), []),
    "release": (lambda job: job.release(), ["failed"]),
    "fail": (lambda job: job.fail("the order does not exist"), ["failed"]),
    "postpone": (lambda job: job.postpone(600), ["delayed"]),
    "with": (in_block, []),
    "with an exception": (lambda job: in_block(job, MissingOrder()), ["failed"]),
}
"""Each way to end a job, with the states of the jobs that then remain. The first word names the method."""

JOINING = {"ack", "ack with operations", "with"}
"""The endings that become part of the commit, which validates the reads."""

OTHER_METHODS = {"json", "__enter__", "__aenter__"}


def test_the_table_has_every_method_of_a_job():
    listed = {name.split()[0] for name in ENDINGS} | OTHER_METHODS
    for kind in (ostraka.Job, ostraka.TypedJob, aio.Job, aio.TypedJob):
        methods = {name for name, _ in inspect.getmembers(kind, callable) if not name.startswith("_")}
        assert "fail" in methods
        assert methods <= listed


def without_loop(coroutine):
    """Run a coroutine that makes only blocking calls."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("the coroutine has waited")


class Side:
    """A client of one kind, and a queue with one job, which fails after one attempt."""

    def __init__(self, kind, *, is_typed=False):
        self._kind = kind
        self._transport = NodeTransport(BootClock())
        self._clients = []
        self.client = self.connect()
        self.raw = self.client.queue("shipping", ttl=600, max_deliveries=1)
        self.queue = self.client.typed(int).queue("shipping", ttl=600, max_deliveries=1) if is_typed else self.raw

    def connect(self):
        self._clients.append(self._kind(ADDRESS, timeout=60, _transport=self._transport))
        return self._clients[-1]

    def run(self, scenario):
        async def prepared():
            try:
                await done(self.raw.put("1"))
                await scenario()
            finally:
                for client in self._clients:
                    await done(client.close())

        (asyncio.run if self._kind is aio.Client else without_loop)(prepared())

    def adapted(self, function):
        """Convert a coroutine function to the kind of function that the client runs."""
        return function if self._kind is aio.Client else lambda argument: without_loop(function(argument))

    async def transact(self, function, client=None):
        return await done((client or self.client).transact(self.adapted(function)))

    async def misses_order(self, tx):
        """Read an order. The first read misses it, and is outdated when it returns."""
        is_missing = await done(tx.get("order")) is None
        if is_missing:
            with tx.outside():
                await done(self.client.put("order", "paid"))
        return is_missing

    async def states(self):
        return [job.state for job in await done(self.raw.jobs())]


@pytest.fixture(params=[ostraka.Client, aio.Client], ids=["blocking", "asyncio"])
def kind(request):
    return request.param


@pytest.fixture
def side(kind):
    return Side(kind)


@pytest.fixture(params=ENDINGS)
def ending(request):
    return ENDINGS[request.param]


@pytest.mark.scaled
@pytest.mark.parametrize(
    "case",
    ["plain", "typed", "another client", "taken inside", "in a block", "in a worker", "after a commit", "caught"],
)
def test_an_outdated_run_leaves_the_job_to_the_next_run(kind, ending, case, caplog):
    end, _ = ending
    side = Side(kind, is_typed=case == "typed")
    if case == "another client" and any(ending is ENDINGS[name] for name in JOINING):
        end = None  # Such a call raises, and `tx.ack` replaces it.

    async def ship(job):
        async def function(tx):
            own = job or await done(side.queue.take(0))
            if await side.misses_order(tx):
                if case == "after a commit":
                    await done(tx.commit())
                with suppress(*[Aborted, MissingOrder] if case == "caught" else []):
                    await done(end(own) if end else tx.ack(own))
            else:
                tx.put("shipped", f"attempt {own.attempts}")
                if case not in ("in a block", "in a worker"):
                    tx.ack(own)

        await side.transact(function, side.connect() if case == "another client" else None)

    @side.run
    async def _():
        if case == "in a worker":
            await done(side.queue.run(side.adapted(ship), burst=True, stop_on_sigterm=False))
        else:
            job = None if case == "taken inside" else await done(side.queue.take(0))
            await ship(job)
            if case == "in a block":
                await in_block(job)

        assert (await done(side.client.get("shipped"))).text == "attempt 1"
        assert await side.states() == []

    assert not [each for each in caplog.records if each.name == "ostraka" and each.levelname != "INFO"]


@pytest.mark.deep
@pytest.mark.parametrize("outdated_runs", [0, 1])
def test_a_run_with_current_reads_ends_the_job(side, ending, outdated_runs):
    end, states = ending
    seen = []

    @side.run
    async def _():
        async def function(tx):
            seen.append(await side.states())
            await side.misses_order(tx)
            await done(end(job))

        if not outdated_runs:
            await done(side.client.put("order", "paid"))
        job = await done(side.queue.take(0))
        with suppress(MissingOrder):
            await side.transact(function)
        assert seen == [["running"]] * (1 + outdated_runs)
        assert await side.states() == states


@pytest.mark.deep
def test_confirmed_reads_of_different_instants_do_not_end_a_job(side, ending):
    end, _ = ending

    @side.run
    async def _():
        async def function(tx):
            if await side.misses_order(tx) and await done(tx.get("archive")) is None:
                await done(end(job))

        job = await done(side.queue.take(0))
        with patch.object(ReadSet, "allow_unconfirmed"):
            await side.transact(function)
        assert await side.states() == ["running"]


@pytest.mark.deep
@pytest.mark.parametrize("name", sorted(ENDINGS.keys() - JOINING))
def test_a_job_whose_validation_has_failed_is_neither_ended_nor_acknowledged_later(side, name):
    end, _ = ENDINGS[name]

    @side.run
    async def _():
        async def function(tx):
            await done(tx.get("order"))
            await done(end(job))

        job = await done(side.queue.take(0))
        with patch.object(Batcher, "get_at_leader", side_effect=NoLeader("none")), pytest.raises(NoLeader):
            await side.transact(function)
        assert await side.states() == ["running"]
        assert lease_of_job(job).in_use()

        await in_block(job)
        assert await side.states() == ["failed"]


def test_a_commit_with_an_unknown_outcome_does_not_excuse_the_validation(side):
    @side.run
    async def _():
        async def function(tx):
            await side.misses_order(tx)
            tx.put("shipped", "")
            with patch.object(Batcher, "txn", side_effect=OutcomeUnknown("lost")), suppress(OutcomeUnknown):
                await done(tx.commit())
            await done(job.fail("the order does not exist"))

        job = await done(side.queue.take(0))
        with pytest.raises(OutcomeUnknown):
            await side.transact(function)
        assert await side.states() == ["running"]


def test_an_interrupted_block_releases_its_job_without_a_validation(side):
    @side.run
    async def _():
        async def function(tx):
            await side.misses_order(tx)
            await in_block(job, asyncio.CancelledError())

        job = await done(side.queue.take(0))
        with pytest.raises(asyncio.CancelledError):
            await side.transact(function)
        assert await side.states() == ["ready"]


@pytest.mark.deep
@pytest.mark.parametrize("name", ["release", "fail", "postpone"])
def test_a_release_that_is_interrupted_during_the_validation_returns_the_job_unused(side, name):
    end, _ = ENDINGS[name]

    @side.run
    async def _():
        async def function(tx):
            await side.misses_order(tx)
            await done(end(job))

        job = await done(side.queue.take(0))
        with patch.object(ReadSet, "holds", side_effect=asyncio.CancelledError), pytest.raises(asyncio.CancelledError):
            await side.transact(function)
        assert (await done(side.queue.take(60))).attempts == 1


def test_a_block_does_not_repeat_a_cancelled_ack_without_its_operations(side):
    @side.run
    async def _():
        async def function(tx):
            await done(tx.get("order"))
            await done(job.ack(Put("receipt", "")))
            raise asyncio.CancelledError

        job = await done(side.queue.take(0))
        with pytest.raises(asyncio.CancelledError):
            await side.transact(function)
        await in_block(job)
        assert await side.states() == ["failed"]


def test_the_block_of_a_transaction_can_release_a_job_after_a_conflict(side):
    @side.run
    async def _():
        job = await done(side.queue.take(0))
        tx = side.client.transaction()
        await done(tx.__aenter__() if hasattr(tx, "__aenter__") else tx.__enter__())
        await done(tx.get("archive"))
        await side.misses_order(tx)
        await done(job.postpone(600))
        with pytest.raises(Aborted, match="was changed before the commit"):
            await done(tx.commit())
        assert await side.states() == ["delayed"]


def test_a_blocking_function_is_validated_before_it_ends_a_job_of_an_event_loop():
    side = Side(aio.Client)

    @side.run
    async def _():
        def function(tx):
            if tx.get("order") is None:
                with tx.outside():
                    orders.put("order", "paid")
                asyncio.run_coroutine_threadsafe(job.fail("the order does not exist"), loop).result()
            asyncio.run_coroutine_threadsafe(job.postpone(600), loop).result()

        loop = asyncio.get_running_loop()
        job = await side.queue.take(0)
        with ostraka.Client(ADDRESS, timeout=60, _transport=NodeTransport(BootClock())) as orders:
            await asyncio.to_thread(orders.transact, function)
        assert await side.states() == ["delayed"]


def test_an_asyncio_function_is_validated_before_it_ends_a_blocking_job():
    side = Side(ostraka.Client)

    async def ship(job):
        async def function(tx):
            if await tx.get("order") is None:
                with tx.outside():
                    await orders.put("order", "paid")
                await asyncio.to_thread(job.fail, "the order does not exist")
            await asyncio.to_thread(job.postpone, 600)

        async with aio.Client(ADDRESS, timeout=60, _transport=NodeTransport(BootClock())) as orders:
            await orders.transact(function)

    @side.run
    async def _():
        asyncio.run(ship(side.queue.take(0)))
        assert await side.states() == ["delayed"]
