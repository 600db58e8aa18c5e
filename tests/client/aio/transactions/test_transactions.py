"""Interactive transactions: visibility of writes, validation at commit, and retries."""

import asyncio
from contextlib import nullcontext, suppress
from unittest.mock import patch

import pytest

from ostraka._aio.methods.own_calls import OwnCalls
from ostraka.errors import Aborted, Fenced, OutcomeUnknown
from ostraka.txn import Delete, Get, Put, Range, exists
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import NodeTransport, contents, over_shards


@pytest.mark.parametrize("cuts", [(), (b"b", b"c")])
def test_a_transaction_sees_its_own_writes_and_others_see_them_at_its_end(cuts):
    @virtual_time
    async def check(clock):
        async with over_shards(clock, *cuts) as client:
            for key in "abcd":
                await client.put(key, key)
            async with client.transaction() as tx:
                tx.put("a", "new")
                assert (await tx.get("a")).value == b"new"
                tx.delete("b", end="d")
                assert await tx.get("c") is None
                tx.put("c", "again")
                assert [(kv.key, kv.value) for kv in await tx.range()] == [
                    (b"a", b"new"),
                    (b"c", b"again"),
                    (b"d", b"d"),
                ]
                tx.delete("d")
                with tx.outside():
                    assert (await contents(client))[b"a"] == b"a"
            assert await contents(client) == {b"a": b"new", b"c": b"again"}
            assert tx.revision

    check()


@virtual_time
async def test_an_exception_drops_all_writes(clock):
    async with over_shards(clock, b"m") as client:

        async def fail() -> None:
            async with client.transaction() as tx:
                tx.put("a", "1")
                tx.put("z", "1")
                raise LookupError

        with pytest.raises(LookupError):
            await fail()
        assert await client.count() == 0


CHANGES = {
    "a key": lambda client: client.put("z", "2"),
    "a key that was absent": lambda client: client.put("y", "1"),
    "a new key in the range": lambda client: client.put("c", "1"),
    "a deleted key of the range": lambda client: client.delete("b"),
}


@pytest.mark.deep
@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("cuts", [(), (b"c", b"x")])
def test_a_transaction_aborts_if_its_reads_have_changed(change, cuts):
    @virtual_time
    async def check(clock):
        async with over_shards(clock, *cuts) as client:
            for key in "abz":
                await client.put(key, "1")

            async def be_overtaken() -> None:
                async with client.transaction() as tx:
                    assert [kv.key for kv in await tx.range("a", "d")] == [b"a", b"b"]
                    assert (await tx.get("z")).value == b"1"
                    assert await tx.get("y") is None
                    with tx.outside():
                        await change(client)
                    tx.put("q", "1")

            with pytest.raises(Aborted, match="changed"):
                await be_overtaken()
            assert await client.get("q") is None

    check()


@pytest.mark.deep
@virtual_time
async def test_a_function_is_retried_until_it_commits_without_a_conflict(clock):
    async with over_shards(clock, b"m") as client:
        await client.put("a", "0")
        await client.put("z", "0")
        runs = 0

        @client.transactional
        async def move(tx, amount):
            nonlocal runs
            runs += 1
            here, there = await tx.get("a"), await tx.get("z")
            tx.put("a", str(int(here.value) - amount))
            tx.put("z", str(int(there.value) + amount))
            return runs

        await asyncio.gather(*(move(1) for _ in range(5)))
        assert await contents(client) == {b"a": b"-5", b"z": b"5"}
        assert runs > 5


@virtual_time
async def test_an_error_caused_by_inconsistent_reads_is_retried_and_not_raised(clock):
    async with over_shards(clock) as client:
        await client.put("a", "1")
        await client.put("z", "1")
        interrupted = False

        async def compare(tx):
            nonlocal interrupted
            first = await tx.get("a")
            if not interrupted:
                interrupted = True
                with tx.outside():
                    await client.txn(then=[])
                    await client.put("a", "2")
                    await client.put("z", "2")
            if (await tx.get("z")).value != first.value:
                raise AssertionError("they are always equal")
            return first.value

        assert await client.transact(compare) == b"2"
        with pytest.raises(ZeroDivisionError):
            await client.transact(lambda tx: 1 / 0)


@pytest.mark.deep
@virtual_time
async def test_retries_end_at_the_timeout(clock):
    async with over_shards(clock) as client:

        async def never(tx):
            await tx.get("a")
            with tx.outside():
                await client.put("a", "")
            await clock.sleep(0.01)  # The node responds in no time.
            tx.put("b", "")

        with pytest.raises(Aborted, match=r"\d+ times in 0.5 s"):
            await client.transact(never, timeout=0.5)


@virtual_time
async def test_locks_and_conditions_are_checked_with_the_commit(clock):
    async with over_shards(clock, b"m") as client:
        async with client.lock("a") as lock, client.transaction(fence=lock) as tx:
            tx.put("z", "1")
        async with client.lock("a") as lock:
            other = client.transaction(fence=("a", 7))
            other.put("z", "2")
            with pytest.raises(Fenced) as fenced:
                await other.commit()
            assert fenced.value.token == lock.token
        unmet = client.transaction()
        unmet.require(exists("b"))
        unmet.put("z", "3")
        with pytest.raises(Aborted, match="passed to require"):
            await unmet.commit()
        assert (await client.get("z")).value == b"1"


@virtual_time
async def test_a_transaction_ends_once(clock):
    async with over_shards(clock, b"m") as client:
        await client.put("a", "0")

        async def count_up(tx):
            tx.put("a", str(int((await tx.get("a")).value) + 1))
            assert await tx.commit()

        await client.transact(count_up)
        async with client.transaction() as tx:
            await count_up(tx)
        assert (await client.get("a")).value == b"2"
        with pytest.raises(RuntimeError, match="has ended"):
            tx.put("a", "9")


@virtual_time
async def test_a_range_read_stays_valid_if_its_shard_splits_before_the_commit(clock):
    cluster = NodeTransport(clock)
    async with client_of(cluster, clock) as client:
        for key in "abyz":
            await client.put(key, "")
        async with client.transaction() as tx:
            assert len(await tx.range()) == 4
            cluster.node.split(b"m")
            tx.put("c", "")
        assert await client.count() == 5


@virtual_time
async def test_a_cross_shard_transaction_supports_leases_and_consistent_positions(clock):
    async with over_shards(clock, b"m") as client:
        async with client.lease(ttl=9) as lease:
            done = await client.txn(then=[Put("a", "1", lease=lease), there := Put("z", "1", lease=lease)])
            assert done[there].revision == 0, "the revision in the second shard is not known yet"
            position = await client.position()
            await client.txn(then=[Put("a", "2"), Put("z", "2")])
            assert [kv.value async for kv in client.range(revision=position)] == [b"1", b"1"]
        assert await client.count() == 2, "the later puts must have detached the keys from the lease"


@virtual_time
async def test_the_asyncio_client_rejects_a_synchronous_function(clock):
    async with over_shards(clock) as client:
        with pytest.raises(TypeError, match="async def"):
            await client.transact(lambda tx: None)


@virtual_time
async def test_concurrent_gets_of_a_key_agree_and_are_validated_at_commit(clock):
    async with over_shards(clock) as client:
        await client.put("a", "1")
        tx, get, changed = client.transaction(), client.get, asyncio.Event()

        async def late_get(key, **options):
            await changed.wait()
            return await get(key, **options)

        with patch.object(tx._store, "get", late_get):
            late = asyncio.create_task(tx.get("a"))
            await clock.sleep(0.001)
        first = await tx.get("a")
        await client.put("a", "2")
        changed.set()
        assert await late == first
        tx.put("a", first.value + b"+")
        with pytest.raises(Aborted, match="was changed before the commit"):
            await tx.commit()


@pytest.mark.parametrize("error", [OutcomeUnknown("no answer"), asyncio.CancelledError()], ids=repr)
def test_an_unknown_commit_outcome_stays_unknown(error):
    @virtual_time
    async def check(clock):
        async with over_shards(clock) as client:
            tx = client.transaction()
            tx.put("a", "1")
            with patch.object(OwnCalls, "txn", side_effect=error), pytest.raises(type(error)):
                await tx.commit()
            with pytest.raises(OutcomeUnknown):
                await tx.commit()
            with pytest.raises(OutcomeUnknown):
                await tx.__aexit__(None, None, None)

    check()


@virtual_time
async def test_a_function_that_fails_after_its_own_commit_is_not_run_again(clock):
    async with over_shards(clock) as client:

        async def fail_late(tx):
            await tx.get("a"), await tx.get("z")
            tx.put("a", "")
            await tx.commit()
            raise LookupError

        with pytest.raises(LookupError):
            await client.transact(fail_late, timeout=0.5)
        assert (await client.get("a")).version == 1


@virtual_time
async def test_a_late_read_does_not_abort_a_committed_transaction(clock):
    async with over_shards(clock) as client:

        async def read_late(tx):
            tx.put("a", "")
            await tx.commit()
            await clock.sleep(1.0)
            return await tx.get("z"), await tx.range(prefix="z")

        assert await client.transact(read_late, timeout=0.5) == (None, [])


@virtual_time
async def test_nothing_is_committed_after_the_timeout(clock):
    async with over_shards(clock) as client:

        async def slow(tx):
            await tx.get("a")
            await clock.sleep(1.0)
            tx.put("a", "")

        with pytest.raises(Aborted, match=r"exceeded its timeout of 0.5 s"):
            await client.transact(slow, timeout=0.5)
        assert await client.get("a") is None


@pytest.mark.parametrize("keys", ["", "a", "az"])
def test_a_fence_holds_for_a_function_that_only_reads(keys):
    @virtual_time
    async def check(clock):
        async def read(tx):
            return [await tx.get(key) for key in keys]

        async with over_shards(clock, b"m") as client:
            async with client.lock("lock") as lock:
                fence = ("lock", lock.token)
                assert await client.transact(read, fence=fence) == [None] * len(keys)
            with pytest.raises(Fenced):
                await client.transact(read, fence=fence)

    check()


@virtual_time
async def test_fences_from_an_iterator_apply_to_every_attempt(clock):
    async with over_shards(clock) as client:
        lock = client.lock("lock")
        await lock.acquire()

        async def lose_the_lock(tx):
            with tx.outside():
                await (lock.release() if await tx.get("a") else client.put("a", ""))
            tx.put("b", "")

        with pytest.raises(Fenced):
            await client.transact(lose_the_lock, fence=iter([("lock", lock.token)]))


@virtual_time
async def test_a_requirement_that_fails_because_of_a_stale_read_is_retried(clock):
    async with over_shards(clock, b"m") as client:
        await client.txn(then=[Put("a", "y"), Put("y", "")])

        async def follow(tx):
            target = (await tx.get("a")).value
            if target == b"y":
                with tx.outside():
                    await client.txn(then=[Put("a", "z"), Put("z", ""), Delete("y")])
            tx.require(exists(target))
            return target

        assert await client.transact(follow) == b"z"


@virtual_time
async def test_a_cross_shard_write_never_reports_a_wrong_revision(clock):
    async with over_shards(clock, b"m") as client:
        await client.put("x", "")
        created = (await client.put("y", "")).revision
        reads = Get("z"), Range("a", "zz")
        done = await client.txn(then=[Put("a", ""), Put("y", ""), Put("z", ""), *reads])
        a, x, y, z = done[reads[1]].kvs
        assert (a, x) == (await client.get("a"), await client.get("x"))
        assert [(kv.create_revision, kv.mod_revision) for kv in (y, z)] == [(created, 0), (0, 0)]
        assert done[reads[0]] == z
        async with client.lock("b") as lower, client.lock("w") as higher:
            assert (await client.put("z", "", fence=lower)).revision == (await client.get("z")).mod_revision
            assert (await client.delete("z", fence=lower)).revision == (await client.read("z")).revision
            assert (await client.put("a", "", fence=higher)).revision == (await client.get("a")).mod_revision


@virtual_time
async def test_keys_of_several_shards_are_listed_however_large_their_values(clock):
    async with over_shards(clock, b"m") as client:
        for key in "wxyz":
            await client.put(key, bytes(1_000_000))
        done = await client.txn(then=[Range("a", "zz", keys_only=True)])
        assert [kv.key for kv in done.results[0].kvs] == [b"w", b"x", b"y", b"z"]


@virtual_time
async def test_an_explicit_commit_raises_after_a_conflict_and_names_the_key(clock):
    async with over_shards(clock) as client:
        tx = client.transaction()
        await tx.get_many(["a", "b"])
        tx.put("c", "lost")
        await client.put("b", "changed")
        for _ in range(2):
            with pytest.raises(Aborted, match='the conflict was on the key "b"'):
                await tx.commit()
        assert await client.get("c") is None


@pytest.mark.parametrize("is_caught", [False, True])
def test_a_function_whose_own_commit_conflicts_runs_again_and_skips_what_follows_that_commit(is_caught):
    @virtual_time
    async def check(clock):
        async with over_shards(clock) as client:
            announced = []

            async def copy(tx):
                found = await tx.get("a")
                if found is None:
                    with tx.outside():
                        await client.put("a", "new")
                tx.put("b", found.value if found else "old")
                with suppress(Aborted) if is_caught else nullcontext():
                    await tx.commit()
                    announced.append(found and found.value)

            await client.transact(copy)
            assert announced == [b"new"] and (await client.get("b")).value == b"new"

    check()
