"""Transactions take turns at contended keys. The SDK runs against a real node, on virtual time."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from unittest.mock import patch

import pytest

from ostraka.errors import Aborted, Status, to_wire
from ostraka.v1.exchange_pb2 import Command, Reply
from ostraka_server.replica.shard.reservations import memory
from ostraka_server.routing.coordination.scatter import Scatter
from ostraka_server.services.status.contended_keys import contended_keys
from tests.rigs.clocks import virtual_time
from tests.rigs.transport.cluster import client_of
from tests.rigs.transport.real_node import NodeTransport, contents

in_one_and_two_shards = pytest.mark.parametrize("cuts", [(), (b"m",)], ids=["one shard", "two shards"])

WORK_S = 0.01
"""The time for which a transaction function computes. The node responds in no time."""


@asynccontextmanager
async def clients(clock, cuts=(), count=2):
    """Yield the transport to a node, and some clients. At the end, the node must have no reservations."""
    cluster = NodeTransport(clock)
    cluster.node.split(*cuts)
    async with AsyncExitStack() as stack:
        opened = [await stack.enter_async_context(client_of(cluster, clock, seed=seed)) for seed in range(count)]
        for client in opened:
            await client.put_many({"a": "0", "z": "0"})
        yield cluster, *opened
    for group in cluster.node.groups.values():
        assert not group.reservations and not group.reservations._memory.size_bytes


def incrementing(clock, *keys, runs=None, work_s=WORK_S, for_update=False):
    """Return a transaction function that adds 1 to each key, and counts its runs."""

    async def function(tx):
        if runs is not None:
            runs[function] += 1
        values = [await tx.get(key, for_update=for_update) for key in keys]
        await clock.sleep(work_s)
        for key, found in zip(keys, values, strict=True):
            tx.put(key, str(int(found.value if found else 0) + 1))

    return function


@asynccontextmanager
async def steadily(client, *functions):
    """Run each transaction function in a loop during the block."""
    is_over = False

    async def loop(function):
        while not is_over:
            await client.transact(function, timeout=30)

    loops = asyncio.gather(*map(loop, functions))
    try:
        yield
    finally:
        is_over = True
        await loops


def expired(cluster):
    return sum(group.stats.contention.expired for group in cluster.node.groups.values())


@pytest.mark.scaled
@in_one_and_two_shards
@pytest.mark.parametrize(("for_update", "runs_max"), [(False, 2), (True, 1)])
@virtual_time
async def test_callers_of_the_same_keys_take_turns(clock, cuts, for_update, runs_max):
    async with clients(clock, cuts, count=4) as (cluster, *everyone):
        runs, began = Counter(), clock.now()
        functions = [incrementing(clock, "a", "z", runs=runs, for_update=for_update) for _ in range(100)]
        await asyncio.gather(*(everyone[number % 4].transact(each) for number, each in enumerate(functions)))

        assert await contents(everyone[0]) == {b"a": b"100", b"z": b"100"}
        assert max(runs.values()) == runs_max
        assert clock.now() - began < 120 * WORK_S
        contended = contended_keys(cluster.node.groups.values(), clock.now())
        assert next(each.conflicts for each in contended if each.key == b"a") >= 98


@pytest.mark.deep
@in_one_and_two_shards
@virtual_time
async def test_opposite_orders_do_not_deadlock(clock, cuts):
    async with clients(clock, cuts) as (cluster, one, other):
        began = clock.now()
        orders = [("a", "z"), ("z", "a")] * 10
        functions = [incrementing(clock, *keys, for_update=True) for keys in orders]
        await asyncio.gather(*map(one.transact, functions[:10]), *map(other.transact, functions[10:]))
        assert await contents(one) == {b"a": b"20", b"z": b"20"}
        assert clock.now() - began < 0.5 and not expired(cluster)


@pytest.mark.deep
@in_one_and_two_shards
@pytest.mark.parametrize("reads_range", [False, True])
@virtual_time
async def test_a_long_transaction_commits_while_short_ones_keep_writing_its_keys(clock, cuts, reads_range):
    keys = [f"{prefix}{number:02}" for prefix in "kw" for number in range(25)]
    runs = 0

    async def long(tx):
        nonlocal runs
        runs += 1
        found = await (tx.range("k", "x") if reads_range else tx.get_many(keys))
        await clock.sleep(1.5)  # The reservation must be renewed.
        for each in found:
            tx.put(each.key, each.value)

    async with clients(clock, cuts) as (cluster, one, other):
        await one.put_many(dict.fromkeys(keys, "0"))
        async with steadily(other, *(incrementing(clock, key, keys[-1], work_s=0.05) for key in keys[:5])):
            await one.transact(long, timeout=10)
        assert runs == 2 and not expired(cluster)


@in_one_and_two_shards
@virtual_time
async def test_a_block_waits_for_its_turn_and_aborts_only_if_its_reads_have_changed(clock, cuts):
    async with clients(clock, cuts) as (_, one, other):
        holder = asyncio.create_task(other.transact(incrementing(clock, "z", work_s=0.5, for_update=True)))
        await clock.sleep(0.1)
        stale = one.transaction()
        await stale.get_many(["a", "z"])
        stale.put("z", "stale")

        async with one.transaction() as blind:
            blind.increment("z", 10)
        assert holder.done()
        assert (await one.get("z")).value == b"11"

        with pytest.raises(Aborted, match='on the key "z"') as aborted:
            async with stale:
                pass
        assert aborted.value.key == b"z"


@virtual_time
async def test_increments_that_have_waited_for_a_holder_commit_together(clock):
    async def add(tx):
        tx.increment("a")

    async with clients(clock) as (cluster, one, other):
        holder = asyncio.create_task(other.transact(incrementing(clock, "a", work_s=0.5, for_update=True)))
        await clock.sleep(0.1)
        proposals = cluster.node.groups[1].stats.proposals
        await asyncio.gather(holder, *(one.transact(add) for _ in range(50)))
        assert (await one.get("a")).value == b"51"
        assert cluster.node.groups[1].stats.proposals - proposals < 10


@in_one_and_two_shards
@virtual_time
async def test_plain_calls_never_wait_and_the_holder_keeps_its_place(clock, cuts):
    order = []

    async def first(tx):
        found = await tx.get("a", for_update=True)
        await tx.get("z", for_update=True)
        await clock.sleep(0.5)
        tx.put("a", found.value + b"1")
        tx.put("z", "1")
        order.append(1)

    async def second(tx):
        tx.put("a", (await tx.get("a", for_update=True)).value + b"2")
        order.append(2)

    async with clients(clock, cuts) as (_, one, other):
        both = asyncio.gather(one.transact(first), other.transact(second))
        await clock.sleep(0.1)
        began = clock.now()
        await other.put("a", "plain")
        assert ((await other.get("a")).value, clock.now()) == (b"plain", pytest.approx(began, abs=0.01))
        await both
        assert (order, (await one.get("a")).value) == ([1, 1, 2], b"plain12")


@pytest.mark.deep
@in_one_and_two_shards
@pytest.mark.parametrize("use", ["read", "read-only", "range", "for update"])
@virtual_time
async def test_a_transaction_that_keeps_losing_to_plain_writes_yields_after_two_runs(clock, cuts, use):
    run_s = 0.2
    waits = []

    async def losing(tx):
        await (tx.range("a", "b") if use == "range" else tx.get("a", for_update=use == "for update"))
        await tx.get("z", for_update=use == "for update")
        await clock.sleep(run_s)
        if len(waits) < 3:
            await other.increment("z")
        if use != "read-only":
            tx.put("z" if use == "for update" else "summary", "0")

    async with clients(clock, cuts) as (_, one, other):
        loser = asyncio.ensure_future(one.transact(losing))
        await clock.sleep((0.5 if use == "for update" else 1.5) * run_s)  # This is in the first run with the keys.
        for _ in range(3):
            began = clock.now()
            await other.transact(incrementing(clock, "a"))
            waits.append(clock.now() - began)
        await loser
        assert run_s < waits[0] < 2.5 * run_s
        assert max(waits[1:]) < run_s, "the loser pauses before its next turn"


@virtual_time
async def test_a_batch_continues_without_the_commits_that_meet_a_reservation(clock):
    async def put(key):
        async with one.transaction() as tx:
            tx.put(key, "1")
        return clock.now() - began

    async with clients(clock) as (cluster, one, other):
        holder = asyncio.create_task(other.transact(incrementing(clock, "a", work_s=0.5, for_update=True)))
        await clock.sleep(0.1)
        began, shard = clock.now(), cluster.node.groups[1]
        proposals = shard.stats.proposals
        durations = await asyncio.gather(holder, put("b"), put("a"), put("c"))
        assert durations[1:] == pytest.approx([0, 0.4, 0], abs=0.02)
        assert shard.stats.proposals - proposals == 3


@pytest.mark.deep
@in_one_and_two_shards
@virtual_time
async def test_a_frozen_client_delays_the_others_once_and_its_commits_stay_correct(clock, cuts):
    thaw = asyncio.Event()

    async def frozen(tx):
        found = await tx.get_many(["a", "z"], for_update=True)
        await thaw.wait()
        for each in found:
            tx.put(each.key, str(int(each.value) + 1))

    async with clients(clock, cuts) as (cluster, one, other):
        with patch.object(one._core.reserver, "notify"):
            stuck = asyncio.gather(*(one.transact(frozen, timeout=20) for _ in range(10)))
            await clock.sleep(0.01)
            began = clock.now()
            await other.transact(incrementing(clock, "a", "z"))
            assert 0.9 < clock.now() - began < 1.1
        thaw.set()
        await stuck
        assert await contents(one) == {b"a": b"11", b"z": b"11"}
        assert expired(cluster) == 1 + len(cuts)


@pytest.mark.deep
@in_one_and_two_shards
@pytest.mark.parametrize("for_update", [False, True])
@virtual_time
async def test_a_transaction_that_waits_too_long_is_aborted_and_names_the_key(clock, cuts, for_update):
    async with clients(clock, cuts) as (_, one, other):
        holder = asyncio.create_task(other.transact(incrementing(clock, "z", work_s=3, for_update=True)))
        await clock.sleep(0.1)
        began = clock.now()
        with pytest.raises(Aborted) as aborted:
            await one.transact(incrementing(clock, "a", "z", for_update=for_update), timeout=2)
        assert (aborted.value.key, clock.now() - began < 2) == (b"z", True)
        await holder
        assert await contents(one) == {b"a": b"0", b"z": b"1"}


@virtual_time
async def test_a_slow_function_that_nobody_has_delayed_is_not_reported_as_contended(clock):
    async with clients(clock) as (_, one, _):
        with pytest.raises(Aborted, match="exceeded its timeout of 1 s") as aborted:
            await one.transact(incrementing(clock, "a", work_s=2, for_update=True), timeout=1)
        assert aborted.value.key is None


@pytest.mark.deep
@virtual_time
async def test_a_queue_that_is_longer_than_the_timeout_keeps_committing(clock):
    async def send_slowly(scatter, request):
        if request.keys[0].key == b"z":
            await clock.sleep(0.2)
        return await send(scatter, request)

    async def keep_trying(number):
        await clock.sleep(number * 0.03)
        while clock.now() < 8:
            with suppress(Aborted):
                await one.transact(incrementing(clock, "a", "z"), timeout=2)

    send = Scatter.send
    async with clients(clock, (b"m",)) as (_, one, _):
        with patch.object(Scatter, "send", send_slowly):
            await asyncio.gather(*map(keep_trying, range(50)))
        assert int((await one.get("a")).value) >= 35, "there is time for 40 turns"


@pytest.mark.deep
@in_one_and_two_shards
@pytest.mark.parametrize("ending", ["exception", "cancellation", "no writes", "other writes"])
@virtual_time
async def test_keys_are_released_however_the_transaction_ends(clock, cuts, ending):
    async def block():
        async with one.transaction() as tx:
            await tx.get_many(["a", "z"], for_update=True)
            await clock.sleep(0.2)
            if ending == "exception":
                raise LookupError
            if ending == "other writes":
                tx.put("b", "")

    async with clients(clock, cuts) as (cluster, one, other):
        began, task = clock.now(), asyncio.create_task(block())
        await clock.sleep(0.1)
        if ending == "cancellation":
            task.cancel()
        await other.transact(incrementing(clock, "a", "z", for_update=True))
        await asyncio.gather(task, return_exceptions=True)
        assert clock.now() - began < 0.3 and not expired(cluster)


@virtual_time
async def test_an_abandoned_transaction_holds_its_keys_only_for_its_timeout(clock):
    async with clients(clock) as (_, one, other):
        began = clock.now()
        await one.transaction(timeout=2).get("a", for_update=True)
        await other.transact(incrementing(clock, "a", for_update=True))
        assert 2 <= clock.now() - began < 2.5


@pytest.mark.deep
@in_one_and_two_shards
@virtual_time
async def test_a_commit_in_doubt_is_applied_once_although_its_keys_are_reserved_meanwhile(clock, cuts):
    async with clients(clock, cuts) as (cluster, one, other):
        respond, holder = cluster._respond, other.transaction()

        def lose_the_first_commit(stream, call, reply):
            if reply.HasField("txn") and not reserving:
                reserving.append(asyncio.create_task(holder.get_many(["a", "z"], for_update=True)))
                reply = Reply(error=to_wire(Status.UNAVAILABLE, "the connection broke", retry_after_ms=100))
            respond(stream, call, reply)

        reserving, runs = [], Counter()
        with patch.object(cluster, "_respond", lose_the_first_commit):
            await one.transact(incrementing(clock, "a", "z", runs=runs))
        assert reserving[0].done() and sum(runs.values()) == 1
        assert await holder.commit()
        assert await contents(one) == {b"a": b"1", b"z": b"1"}


@virtual_time
async def test_waiters_continue_after_a_split(clock):
    async with clients(clock) as (cluster, one, other):
        functions = [incrementing(clock, "a", "z", for_update=True) for _ in range(20)]
        everyone = asyncio.gather(*map(one.transact, functions[:10]), *map(other.transact, functions[10:]))
        await clock.sleep(3 * WORK_S)
        cluster.node.split(b"m")
        await everyone
        assert await contents(one) == {b"a": b"20", b"z": b"20"}


@virtual_time
async def test_a_client_above_its_share_of_memory_reads_without_reserving(clock, monkeypatch):
    monkeypatch.setattr(memory, "CLIENT_RESERVED_BYTES_MAX", 1000)
    async with clients(clock) as (cluster, one, other):
        shard = cluster.node.groups[1]
        greedy, modest = one.transaction(), other.transaction()
        await greedy.get("a", for_update=True)
        assert (await greedy.get("z", for_update=True)).value == b"0"
        await modest.get("z", for_update=True)

        assert [list(place.held) for place in shard.reservations.queues.places.values()] == [[b"a"], [b"z"]]
        assert shard.stats.contention.denied == 1
        assert await greedy.commit() and await modest.commit()


@virtual_time
async def test_values_that_do_not_fit_in_the_response_are_read_separately(clock):
    values = {f"large/{number}": bytes([number]) * 900_000 for number in range(5)}
    async with clients(clock) as (_, one, _):
        await one.put_many(values)
        async with one.transaction() as tx:
            found = await tx.get_many([*values, "missing"], for_update=True)
        assert [each and each.value for each in found] == [*values.values(), None]


@virtual_time
async def test_get_many_sees_the_writes_of_its_transaction_and_is_validated(clock):
    async with clients(clock, (b"m",)) as (_, one, other):
        tx = one.transaction()
        tx.put("b", "new")
        assert [each and each.value for each in await tx.get_many(iter("zbcz"))] == [b"0", b"new", None, b"0"]
        with pytest.raises(TypeError, match="not a single key"):
            await tx.get_many("a")
        await other.put("c", "")
        with pytest.raises(Aborted, match="was changed before the commit"):
            await tx.commit()


@pytest.mark.deep
@in_one_and_two_shards
@virtual_time
async def test_waiting_transactions_set_no_timers_of_their_own(clock, cuts):
    async with clients(clock, cuts) as (_, one, other):
        holder = asyncio.create_task(other.transact(incrementing(clock, "a", work_s=3, for_update=True)))
        await clock.sleep(0.1)
        waiters = asyncio.gather(
            *(one.transact(lambda tx: tx.get_many(["a", "z"], for_update=True)) for _ in range(100))
        )
        await clock.sleep(0.1)
        with (
            patch.object(clock, "call_at", wraps=clock.call_at) as timers,
            patch.object(clock, "sleep", wraps=clock.sleep) as sleeps,
        ):
            await clock.sleep(2)
        assert timers.call_count + sleeps.call_count < 100
        await asyncio.gather(holder, waiters)


@virtual_time
async def test_a_client_above_its_share_of_memory_asks_less_and_less_often(clock, monkeypatch):
    monkeypatch.setattr(memory, "CLIENT_RESERVED_BYTES_MAX", 1000)
    async with clients(clock) as (cluster, one, _):
        holder = asyncio.create_task(one.transact(incrementing(clock, "a", work_s=3, for_update=True)))
        await clock.sleep(0.1)
        await asyncio.gather(holder, one.transact(incrementing(clock, "a"), timeout=10))
        assert (await one.get("a")).value == b"2"
        assert cluster.node.groups[1].stats.contention.denied < 25


@virtual_time
async def test_keys_that_a_reservation_already_holds_are_not_counted_again(clock):
    sizes = []

    async def overtaken(tx):
        found = await tx.get("a", for_update=True)
        sizes.append(cluster.node.groups[1].reservations._memory.size_bytes)
        if len(sizes) < 4:
            await other.put("a", "plain")
        tx.put("a", found.value)

    async with clients(clock) as (cluster, one, other):
        await one.transact(overtaken)
        assert sizes == sizes[:1] * 4


@virtual_time
async def test_a_wait_may_last_longer_than_the_longest_timeout_of_the_nodes(clock):
    async with clients(clock) as (cluster, one, other):
        longest_s = cluster.node.gateway._limits.timeout_ms_max / 1000
        slow = incrementing(clock, "a", work_s=longest_s + 1, for_update=True)
        holder = asyncio.create_task(other.transact(slow, timeout=3 * longest_s))
        await clock.sleep(0.1)
        await one.transact(incrementing(clock, "a", for_update=True), timeout=3 * longest_s)
        await holder
        assert (await one.get("a")).value == b"2"


@virtual_time
async def test_a_commit_that_was_resent_without_its_reservation_releases_it(clock):
    async with clients(clock) as (cluster, one, other):
        submit, lost = cluster.node.gateway.submit, []

        def lose_the_first_commit(command, timeout_ms, respond):
            if Command.FromString(command).HasField("txn") and not lost:
                lost.append(command)
                return respond(Reply(error=to_wire(Status.UNAVAILABLE, "the connection broke")))
            return submit(command, timeout_ms, respond)

        with patch.object(cluster.node.gateway, "submit", lose_the_first_commit):
            await one.transact(incrementing(clock, "a", for_update=True))
        await other.transact(incrementing(clock, "a", for_update=True))
        assert lost and not expired(cluster)


@virtual_time
async def test_a_commit_that_waits_for_a_reservation_keeps_a_fence_from_an_iterator(clock):
    async with clients(clock) as (_, one, other), one.lock("l") as lock:
        holder = asyncio.create_task(other.transact(incrementing(clock, "z", work_s=0.5, for_update=True)))
        await clock.sleep(0.1)
        async with one.transaction(fence=iter([lock])) as tx:
            tx.increment("z", 10)
        await holder
        assert (await one.get("z")).value == b"11"
