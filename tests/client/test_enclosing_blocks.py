"""A lock's block fences the client's writes, and no call escapes a transaction, with every client and in every form."""

import asyncio
from contextlib import AsyncExitStack, suppress
from contextvars import copy_context
from functools import wraps

import pytest

from ostraka import Aborted, Client, Fenced, LockNotOwnedError, OutOfBounds
from ostraka._util.clock import BootClock
from ostraka.txn import Get, Put, Txn, held
from tests.client.both_clients import done, each_client, entered, run_with
from tests.client.writes import WRITES, snapshot, take_away, transact
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.real_node import ADDRESS, NodeTransport, contents, over_shards

SPLIT = b"m"
"""The locks are in the first shard, and the keys in the second."""


CURRENT_READS = [
    lambda client: client.get("x"),
    lambda client: client.read("x"),
    lambda client: client.get_many(["x"]),
    lambda client: client.ttl("x"),
    lambda client: client.count(),
    lambda client: client.range(),
    lambda client: client.ls(),
    lambda client: client.txn(then=[Get("x")]),
    lambda client: client.typed(int).get("x"),
]


LOCKS = {
    "lock": lambda client, **options: client.lock("door", **options),
    "election": lambda client, **options: client.election("door", **options),
    "write lock": lambda client, **options: client.rwlock("door", **options).write(),
}


@pytest.mark.broad
@each_client
@pytest.mark.parametrize("lock_kind", LOCKS)
def test_a_block_fences_every_write_unless_the_call_turns_that_off(kind, lock_kind):
    async def scenario(client):
        with pytest.raises(LockNotOwnedError):  # noqa: PT012  # Leaving the block raises.
            async with entered(LOCKS[lock_kind](client, timeout=600)) as lock:
                for write in WRITES.values():
                    await done(client.put("x", "1"))
                    await done(write(client))
                await take_away(client, lock)

                for name, write in WRITES.items():
                    await done(client.put("x", "1", fence=False))
                    before = await snapshot(client)
                    with pytest.raises(Fenced):
                        await done(write(client))
                    assert await snapshot(client) == before, name
                    await done(write(client, fence=False))
                    assert await snapshot(client) != before, name
        assert await done(client.put("x", "after the block"))

    run_with(kind, scenario, SPLIT)


@each_client
def test_some_holders_and_some_calls_get_no_fence(kind):
    async def scenario(client):
        unfenced = [create(client, fence=False) for create in LOCKS.values()]
        for lock in (*unfenced, client.semaphore("door", 2), client.rwlock("shared").read()):
            with pytest.raises(LockNotOwnedError):  # noqa: PT012
                async with entered(lock):
                    await take_away(client, lock)
                    assert await done(client.put("x", "1"))

        acquired = client.lock("acquired")
        await done(acquired.acquire())
        await take_away(client, acquired)
        assert await done(client.put("x", "1"))

        await done(client.queue("jobs").put_many(["first", "second"]))
        async with (
            entered(client.lock("other")) as other,
            entered(client.lock("door", raise_on_release_error=False)) as lock,
        ):
            await take_away(client, lock)
            assert await done(client.put("x", "2", fence=other))
            assert await done(client.txn(then=[Get("x")]))
            assert not await done(client.txn([held(lock)], then=[Put("x", "3")], otherwise=[Put("y", "lost")]))
            assert await done(client.txn(then=[Txn([held(lock)], then=[Put("x", "3")])]))
            with pytest.raises(Aborted, match="require"):
                await done(transact(client, lambda tx: (tx.require(held(lock)), tx.put("x", "3"))))

            # The SDK's own writes are those of its recipes and queues.
            async with entered(client.semaphore("permits", 1)), entered(client.queue("jobs").take(0)):
                pass
            job = await done(client.queue("jobs").take(0))
            with pytest.raises(Fenced):
                await done(job.ack(Put("x", "3")))
            await done(job.ack())
        assert [row.text for row in await done(client.get_many(["x", "y"]))] == ["2", "lost"]

    run_with(kind, scenario, SPLIT)


@each_client
def test_a_task_stays_fenced_after_a_loss_but_not_after_a_release(kind):
    async def scenario(client):
        async def start_task_in_block(*, loses):
            has_ended = asyncio.Event()

            async def write_later():
                await has_ended.wait()
                return await done(client.put("x", "late"))

            async with entered(client.lock("door", raise_on_release_error=False)) as lock:
                task = asyncio.create_task(write_later())
                if loses:
                    await take_away(client, lock)
            has_ended.set()
            return await task

        with pytest.raises(Fenced):
            await start_task_in_block(loses=True)
        assert await done(client.get("x")) is None
        assert await start_task_in_block(loses=False)

    run_with(kind, scenario)


@each_client
def test_a_block_that_acquires_its_lock_again_is_fenced_by_the_new_token(kind):
    async def scenario(client):
        async with entered(client.lock("door", raise_on_release_error=False)) as lock:
            await done(lock.release())
            assert await done(client.put("x", "released"))
            await done(lock.acquire())
            assert await done(client.put("x", "held"))
            await take_away(client, lock)
            with pytest.raises(Fenced):
                await done(client.put("x", "lost"))

    run_with(kind, scenario)


@virtual_time
async def test_the_calls_that_edit_a_queue_are_writes(clock):
    async with over_shards(clock) as client:
        jobs = client.queue("jobs")
        job = await jobs.put("job", delay=600)
        async with client.lock("door", raise_on_release_error=False) as lock:
            await take_away(client, lock)
            for edit in (
                lambda: jobs.retry(job),
                lambda: jobs.reschedule(job, delay=5),
                lambda: jobs.delete(job),
                lambda: jobs.purge("delayed"),
            ):
                with pytest.raises(Fenced):
                    await edit()
                async with client.transaction():
                    with pytest.raises(RuntimeError, match="outside"):
                        await edit()
                    assert (await jobs.stats()).delayed == 1
            assert await jobs.delete(job, fence=False)


def test_a_block_that_ends_in_another_context_leaves_no_fence_behind():
    with Client(ADDRESS, _transport=NodeTransport(BootClock())) as client:

        def dependency():
            with client.lock("door", raise_on_release_error=False):
                yield

        block = dependency()
        pool_thread = copy_context()
        pool_thread.run(next, block)
        client.lock("door").release_by_force()
        next(block, None)
        assert pool_thread.run(client.put, "x", "an unrelated job")


@virtual_time
async def test_callbacks_and_other_clients_inherit_no_fence(clock):
    async with over_shards(clock) as client, over_shards(clock) as other:
        written = asyncio.Queue()

        async def write(_):
            written.put_nowait(bool(await client.put("from a callback", "")))

        async with client.lock("door", on_lost=write, raise_on_release_error=False) as lock:
            await client.on_change("trigger")(write).started()
            await take_away(client, lock)
            assert await written.get()
            await client.put("trigger", "", fence=False)
            assert await written.get()
            assert await other.put("x", "1")
            with pytest.raises(Fenced):  # The client has noticed the loss itself.
                await client.put("x", "1")


@virtual_time
async def test_too_many_enclosing_locks_name_the_remedy(clock):
    async with over_shards(clock) as client, AsyncExitStack() as stack:
        locks = [await stack.enter_async_context(client.lock(f"door {number}")) for number in range(17)]
        with pytest.raises(ValueError, match=r"at most 16 .* fence="):
            await client.put("x", "1")
        assert await client.put("x", "1", fence=locks[:16])


@virtual_time
async def test_a_fence_from_another_shard_changes_no_revision(clock):
    async with over_shards(clock, SPLIT) as client:
        for _ in range(50):  # The two shards have different revisions.
            await client.put("x", "0")

        async with client.lock("door"):
            for options in ({}, {"ttl": 60}, {"keep_ttl": True}, {"if_value": "1"}):
                put = await client.put("x", "1", **options)
                assert put.revision == (await client.get("x")).mod_revision

            both = await client.txn(then=[Put("y", "1"), Get("y")])
            stored = await client.get("y")
            assert (both.revision, both.results[0].revision, both.results[1]) == (*[stored.mod_revision] * 2, stored)

            rejected = await client.put("x", "2", if_absent=True)
            assert stored.mod_revision <= rejected.revision <= (await client.read("x")).revision

            deleted = await client.delete(prefix="x")
            assert await client.get("x", revision=deleted.revision - 1)
            assert await client.get("x", revision=deleted.revision) is None


@virtual_time
async def test_fenced_bulk_writes_share_transactions_and_split_those_that_are_too_large(clock):
    async with over_shards(clock, SPLIT) as client, client.lock("door"):
        items = {b"x%03d" % number: b"1" for number in range(200)}
        await client.put_many(items)
        assert len({row.mod_revision async for row in client.range()}) == 2
        assert await client.delete_many(items) == 200

        large = {b"x%d" % number: bytes(900_000) for number in range(2)}
        await client.put_many(large)
        assert await contents(client) == large


# -- transactions


@pytest.mark.broad
@each_client
@pytest.mark.parametrize(
    "write",
    [
        lambda tx: tx.put("x", "2"),
        lambda tx: tx.increment("x"),
        lambda tx: tx.delete("x"),
        lambda tx: tx.enqueue("q", ""),
    ],
    ids=["put", "increment", "delete", "enqueue"],
)
def test_a_write_in_a_block_is_not_committed_after_that_block(kind, write):
    async def scenario(client):
        await done(client.put("x", "1"))
        before = await snapshot(client)
        with pytest.raises(RuntimeError, match="put the whole transaction inside that block"):
            async with entered(client.transaction()) as tx, entered(client.lock("door")):
                write(tx)
        assert await snapshot(client) == before

        async with entered(client.transaction(fence=False)) as tx, entered(client.lock("door")):
            write(tx)
        assert await snapshot(client) != before

        async with entered(client.transaction()) as tx, entered(client.lock("door")):
            write(tx)
            assert await done(tx.commit())

        async with entered(client.transaction()) as tx:
            async with entered(client.lock("door")):
                await done(tx.get("x"))
            tx.put("x", "outside the block")
        assert (await done(client.get("x"))).text == "outside the block"

    run_with(kind, scenario, SPLIT)


@each_client
def test_revoke_rejects_a_positional_key_that_reads_like_a_prefix(kind):
    async def scenario(client):
        with pytest.raises(ValueError, match="pass prefix="):
            await done(client.access.revoke("shop", "write", "orders/"))

    run_with(kind, scenario)


@each_client
def test_a_call_of_the_client_in_its_transaction_needs_outside(kind):
    async def scenario(client):
        await done(client.put("x", "1"))
        before = await snapshot(client)
        async with entered(client.transaction()) as tx:
            for call in (*WRITES.values(), *CURRENT_READS):
                with pytest.raises(RuntimeError, match=r"tx\.outside\(\)|cannot be nested"):
                    await done(call(client))
            with tx.outside():
                assert await snapshot(client) == before
                for call in (*CURRENT_READS, *WRITES.values()):
                    await done(client.put("x", "1"))
                    await done(call(client))
            await done(tx.commit())
            assert await done(client.put("x", "after the commit"))

    run_with(kind, scenario)


@each_client
def test_calls_that_cannot_be_part_of_a_transaction_stay_allowed(kind):
    async def scenario(client):
        revision = (await done(client.put("x", "1"))).revision
        jobs = client.queue("jobs", backoff=None, max_deliveries=None)
        await done(jobs.put("job"))
        async with entered(client.transaction()):
            for options in ({"revision": revision}, {"serializable": True}, {"max_staleness": 60}):
                assert (await done(client.get("x", **options))).text == "1"
                assert await done(client.count(prefix="x", **options)) == 1
            async with (
                entered(client.cache("x")) as cache,
                entered(client.lock("a")),
                entered(client.semaphore("b", 1)),
            ):
                assert cache["x"] == b"1"
            await done((await done(jobs.take(0))).release())
            await done((await done(jobs.take(0))).postpone(0))
            await done((await done(jobs.take(60))).fail("for good"))
        assert (await done(jobs.stats())).failed == 1

    run_with(kind, scenario)


@each_client
def test_an_ack_before_the_first_write_is_part_of_the_commit(kind):
    async def scenario(client):
        jobs = client.queue("jobs")
        await done(jobs.put("job"))
        with pytest.raises(OutOfBounds):  # noqa: PT012  # The commit raises.
            async with entered(jobs.take(0)) as job, entered(client.transaction()) as tx:
                await done(job.ack())
                tx.increment("stock", -1, min=0)
        assert await done(jobs.size()) == 1

    run_with(kind, scenario)


@virtual_time
async def test_an_ack_in_the_transaction_of_another_client_raises(clock):
    async with over_shards(clock) as client, over_shards(clock) as other:
        jobs = client.queue("jobs")
        await jobs.put("job")
        with pytest.raises(RuntimeError, match=r"another client.*tx\.ack\(job\)"):
            async with jobs.take(0) as job, other.transaction():
                await job.ack()
        assert await jobs.size() == 1


@each_client
@pytest.mark.parametrize("is_typed", [False, True])
def test_the_commit_of_a_transactional_handler_acknowledges_its_job(kind, is_typed):
    async def scenario(client):
        jobs = (client.typed(int) if is_typed else client).queue("jobs")
        await done(jobs.put(1 if is_typed else "1"))

        def credit(tx, job):
            tx.increment("credited")

        async def credit_awaited(tx, job):
            credit(tx, job)

        handler = client.transactional(timeout=30)(credit_awaited if kind == "asyncio" else credit)
        await done(jobs.run(handler, burst=True, stop_on_sigterm=False))

        # The job has disappeared in the revision that has credited it.
        revision = (await done(client.get("credited"))).mod_revision
        ready = "_recipes/queue/jobs/jobs/"
        assert await done(client.count(prefix=ready, revision=revision - 1))
        assert not await done(client.count(prefix=ready, revision=revision))

    run_with(kind, scenario)


@virtual_time
async def test_a_decorator_that_hides_the_failure_of_a_transactional_handler_loses_no_job(clock):
    async with over_shards(clock) as client:
        jobs = client.queue("jobs")
        await jobs.put("job")

        @client.transactional
        async def credit(tx, job):
            tx.increment("credited")
            raise ConnectionError

        @wraps(credit)
        async def quietly(job):
            with suppress(ConnectionError):
                await credit(job)

        await jobs.run(quietly, burst=True, stop_on_sigterm=False)
        assert await client.get("credited") is None
        assert (await jobs.stats()).delayed == 1


@virtual_time
async def test_a_transactional_handler_can_end_its_job_itself(clock):
    async with over_shards(clock) as client:
        jobs = client.queue("jobs")
        await jobs.put("job")

        @client.transactional
        async def reject(tx, job):
            tx.put("rejected", job.text)
            await job.fail("invalid")

        await jobs.run(reject, burst=True, stop_on_sigterm=False)
        assert ((await client.get("rejected")).text, (await jobs.stats()).failed) == ("job", 1)
