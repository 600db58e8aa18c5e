"""The guarantees for lock holders and waiters while nodes hang, leaders change and calls are cancelled."""

import asyncio
from collections import Counter
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from ostraka._core.calls.batcher import Batcher
from ostraka._core.calls.caller import ClusterCaller
from ostraka.errors import InvalidRequest, OutcomeUnknown
from ostraka.v1.exchange_pb2 import Command
from tests.simulation.stack.injectors.leaderless import without_a_leader
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation


@pytest.mark.deep
def test_an_exception_in_on_lost_is_logged_and_does_not_affect_other_locks(caplog):
    def fail(_):
        raise RuntimeError("callback failed")

    async def scenario(cluster):
        client, other = cluster.client(), cluster.client()
        taken, kept = client.lock("a", on_lost=fail), client.lock("b")
        await taken.acquire()
        await kept.acquire()
        await other.lock("a").release_by_force()
        await cluster.sleep(30)
        assert not taken
        assert kept and await kept.owned()

    run(scenario)
    assert "RuntimeError: callback failed" in caplog.text


@contextmanager
def renewals():
    """Yield a list of the renewal requests that clients send in the background."""
    call, requests = ClusterCaller.call, []

    async def recorded(caller, data, *arguments, **options):
        if (request := Command.FromString(data).renew).leases:
            requests.append(request)
        return await call(caller, data, *arguments, **options)

    with patch.object(ClusterCaller, "call", recorded):
        yield requests


async def many_locks(client, count, **options):
    locks = [client.lock(f"door {number:03}", thread_local=False, **options) for number in range(count)]
    await asyncio.gather(*(lock.acquire() for lock in locks))
    return locks


@pytest.mark.deep
def test_one_renewal_reports_all_lost_locks():
    async def scenario(cluster):
        other, lost = cluster.client(), []
        locks = await many_locks(cluster.client(), 50, on_lost=lost.append)
        await asyncio.gather(*(other.lock(lock.name).release_by_force() for lock in locks))
        with renewals() as requests:
            await cluster.until(lambda: len(lost) == len(locks), 5)
        assert len(requests) == 1

    run(scenario)


@pytest.mark.deep
def test_a_lock_that_a_split_has_moved_is_not_considered_lost():
    async def scenario(cluster):
        other = cluster.client()
        locks = await many_locks(cluster.client(), 30)
        for key in ("door 020", "door 010", "door 025"):
            await other.split(key)
            await cluster.sleep(12)
            assert all(locks)

    run(scenario)


@pytest.mark.deep
def test_a_lock_that_is_often_extended_by_a_little_is_still_renewed():
    async def scenario(cluster):
        lock = cluster.client().lock("door", timeout=10)
        await lock.acquire()
        for _ in range(20):
            await cluster.sleep(2)
            assert lock
            await lock.extend(1)

    run(scenario)


@contextmanager
def first_renewal_delayed(cluster, *, request_s=0.0, response_s=0.0):
    """Delay the first renewal, and yield an event that is set once it has started."""
    call, begun = ClusterCaller.call, asyncio.Event()

    async def delayed(caller, data, *arguments, **options):
        if begun.is_set() or not Command.FromString(data).renew.leases:
            return await call(caller, data, *arguments, **options)
        begun.set()
        await cluster.sleep(request_s)
        reply = await call(caller, data, *arguments, **options)
        await cluster.sleep(response_s)
        return reply

    with patch.object(ClusterCaller, "call", delayed):
        yield begun


async def cancel_once_applied(cluster, call):
    """Cancel a call that shortens the only lease, as soon as the leader has applied it."""
    (lease,) = cluster.must_lead.up.group.machine.lessor.leases.after(0)
    before, task = lease.deadline_ms, asyncio.create_task(call)
    while lease.deadline_ms >= before:
        await cluster.sleep(0.00002)
    assert task.cancel()


@pytest.mark.deep
def test_a_lock_is_renewed_in_time_after_a_cancelled_call_has_shortened_it():
    async def scenario(cluster):
        lock = cluster.client().lock("door", timeout=60)
        await lock.acquire()
        await cancel_once_applied(cluster, lock.extend(2, replace_ttl=True))
        await cluster.sleep(5)
        assert not await cluster.client().lock("door").acquire(blocking=False)
        assert lock

    run(scenario)


@pytest.mark.deep
def test_an_unrenewed_lock_is_not_considered_held_after_a_cancelled_call_has_shortened_it():
    async def scenario(cluster):
        lock = cluster.client().lock("door", timeout=3, renew=False)
        await lock.acquire()
        await lock.extend(100)
        await cancel_once_applied(cluster, lock.reacquire())
        async with cluster.client().lock("door"):
            assert not lock

    run(scenario)


@pytest.mark.deep
def test_a_lock_can_be_extended_after_a_cancelled_call_has_shortened_it():
    async def scenario(cluster):
        lock = cluster.client().lock("door", timeout=60, renew=False)
        await lock.acquire()
        await cancel_once_applied(cluster, lock.extend(2, replace_ttl=True))
        await cluster.sleep(1)
        await lock.extend(100)
        await cluster.sleep(30)
        assert lock and await lock.owned()

    run(scenario)


@pytest.mark.deep
def test_the_late_response_to_an_earlier_renewal_does_not_undo_a_shortening():
    async def scenario(cluster):
        client = cluster.client()
        lock = client.lock("door", timeout=60)
        await lock.acquire()
        with first_renewal_delayed(cluster, response_s=0.3) as begun:
            await begun.wait()
            await cluster.sleep(0.1)
            await lock.extend(2, replace_ttl=True)
            cluster.wires.isolate([client.number], [node.number for node in cluster.nodes], 60)
            async with cluster.client().lock("door"):
                assert not lock

    run(scenario)


@pytest.mark.deep
def test_a_renewal_that_overtakes_a_shortening_is_not_trusted_beyond_the_shorter_ttl():
    async def scenario(cluster):
        lock = cluster.client().lock("door", timeout=60)
        await lock.acquire()
        with first_renewal_delayed(cluster, request_s=1.0):
            await cancel_once_applied(cluster, lock.extend(2, replace_ttl=True))
        await cluster.sleep(5)
        assert not await cluster.client().lock("door").acquire(blocking=False)
        assert lock

    run(scenario)


@pytest.mark.deep
def test_a_ttl_that_is_rejected_as_too_short_does_not_lose_the_lock():
    async def scenario(cluster):
        lock = cluster.client().lock("door")
        await lock.acquire()
        with pytest.raises(InvalidRequest):
            await lock.extend(0, replace_ttl=True)
        await cluster.sleep(1)
        assert lock

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("after_s", [0.5, 2.5, 3.0, 3.2])
@pytest.mark.parametrize("fault", ["cut off", "paused"])
def test_a_holder_outlives_a_leader_that_hangs(fault, after_s):
    async def scenario(cluster):
        lock = cluster.client().lock("door")
        await lock.acquire()
        await cluster.sleep(after_s)
        if fault == "paused":
            cluster.must_lead.process.pause()
        else:
            cluster.cut_off([cluster.must_lead], 60)
        await cluster.sleep(20)
        assert lock

    run(scenario)


@pytest.mark.deep
def test_a_holder_keeps_its_lock_if_each_response_takes_nearly_half_the_ttl():
    async def scenario(cluster):
        call, lock = ClusterCaller.call, cluster.client().lock("door", timeout=10)

        async def slowly(caller, *arguments, timeout, **options):
            await cluster.sleep(min(timeout, 4.5))
            if timeout <= 4.5:
                raise OutcomeUnknown("no response in time")
            return await call(caller, *arguments, timeout=timeout - 4.5, **options)

        await lock.acquire()
        with patch.object(ClusterCaller, "call", slowly):
            await cluster.sleep(40)
        assert lock

    run(scenario)


def leader_of(cluster, shard):
    return next(node for node in cluster.nodes if node.up.replicas.groups[shard].replica.serving)


@pytest.mark.deep
def test_a_revoke_has_an_unknown_outcome_if_one_shard_rejects_it_and_anothers_response_is_lost():
    async def scenario(cluster):
        client, other = cluster.client(), cluster.client()
        await other.split("m")
        await cluster.sleep(2)
        if leader_of(cluster, 1) is leader_of(cluster, 2):
            await other.transfer_leader(2, cluster.followers[0].name)
        lease = client.lease(ttl=600)
        await lease.grant()
        for key in "az":
            await client.put(key, "", lease=lease)
        with without_a_leader(1):
            await cluster.sleep(5)
            cluster.wires.cut([(leader_of(cluster, 2).number, client.number)], 30)
            with pytest.raises(OutcomeUnknown):
                await lease.revoke()
            assert await other.get("z") is None

    run(scenario)


@pytest.mark.deep
def test_a_new_ttl_that_only_one_shard_has_applied_has_an_unknown_outcome():
    async def scenario(cluster):
        client = cluster.client()
        await client.split("m")
        lease = client.lease(ttl=600)
        await lease.grant()
        await client.put("z", "", lease=lease)
        with without_a_leader(1):
            await cluster.sleep(5)
            with pytest.raises(OutcomeUnknown):
                await client._core.leasing.call().renew(lease._held, 60_000)

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("named_by", ["a put", "a split"])
def test_locks_that_are_renewed_with_a_lease_survive_the_outage_of_one_of_its_shards(named_by):
    async def scenario(cluster):
        client, other, lost = cluster.client(), cluster.client(), []
        if named_by == "a put":
            await other.split("m")
        lease = client.lease(on_lost=lost.append)
        await lease.grant()
        locks = await many_locks(client, 120, on_lost=lost.append)
        await other.put("z", "", lease=lease.id)
        if named_by == "a split":
            await other.split("m")
        with without_a_leader(2):
            await cluster.sleep(15)
            assert lost == [lease]
            assert all(locks)

    run(scenario)


@pytest.mark.deep
def test_leases_that_a_split_has_copied_are_not_renewed_one_by_one():
    async def scenario(cluster):
        client = cluster.client()
        leases = [client.lease() for _ in range(300)]
        await asyncio.gather(*(lease.grant() for lease in leases))
        await asyncio.gather(*(client.put(f"z{lease.id}", "", lease=lease) for lease in leases))
        await cluster.client().split("m")
        with renewals() as requests:
            await cluster.sleep(12)
        assert not any(lease.lost for lease in leases)
        assert len(requests) < len(leases) / 5

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("change", ["transfer", "kill"])
def test_a_waiter_keeps_its_place_when_the_leader_changes(change):
    async def scenario(cluster):
        holder, served = cluster.client().lock("door"), []

        async def wait(name):
            async with cluster.client().lock("door"):
                served.append(name)

        await holder.acquire()
        first = asyncio.create_task(wait("first"))
        await cluster.sleep(12)
        if change == "kill":
            cluster.must_lead.kill()
        else:
            await cluster.client().transfer_leader(1, cluster.followers[0].name)
        await cluster.sleep(3)
        second = asyncio.create_task(wait("second"))
        await cluster.sleep(0.5)
        await holder.release()
        await asyncio.gather(first, second)
        assert served == ["first", "second"]

    run(scenario)


@pytest.mark.deep
def test_a_waiter_keeps_its_place_even_if_its_ttl_is_much_shorter_than_its_wait():
    async def scenario(cluster):
        holder, served = cluster.client().lock("door"), []

        async def wait(name, timeout):
            async with cluster.client().lock("door", timeout):
                served.append(name)

        await holder.acquire()
        first = asyncio.create_task(wait("first", 0.15))
        await cluster.sleep(17)
        second = asyncio.create_task(wait("second", 10))
        await cluster.sleep(0.5)
        await holder.release()
        await asyncio.gather(first, second)
        assert served == ["first", "second"]

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("by_id", [False, True])
def test_concurrent_puts_copy_their_lease_to_each_shard_once(by_id):
    async def scenario(cluster):
        client, write, kinds = cluster.client(), Batcher.write, Counter()

        async def counted(batcher, command, *arguments, **options):
            kinds.update(each.WhichOneof("request") for each in command.batch.commands or [command])
            return await write(batcher, command, *arguments, **options)

        for key in "bcd":
            await client.split(key)
        async with client.lease(ttl=60) as lease:
            named, keys = lease.id if by_id else lease, [f"{key}{number}" for key in "abcd" for number in range(50)]
            with patch.object(Batcher, "write", counted):
                await asyncio.gather(*(client.put(key, "", lease=named) for key in keys))
            assert await client.count() == len(keys)
        assert kinds["grant"] == 3
        assert await client.count() == 0

    run(scenario)


@pytest.mark.deep
def test_a_put_copies_its_lease_itself_if_the_put_that_it_waited_for_is_cancelled():
    async def scenario(cluster):
        client = cluster.client()
        await client.split("m")
        async with client.lease(ttl=60) as lease:
            with first_renewal_delayed(cluster, response_s=1.0) as begun:
                first = asyncio.create_task(client.put("y", "", lease=lease))
                await begun.wait()
                second = asyncio.create_task(client.put("z", "", lease=lease))
                await cluster.sleep(0.5)
                first.cancel()
                await second
            assert (await client.read("z")).lease == lease.id

    run(scenario)


@pytest.mark.scaled
@pytest.mark.parametrize("outage_s", [1.0, 4.0])
def test_a_lease_whose_grant_has_waited_for_a_leader_is_not_lost(outage_s):
    async def scenario(cluster):
        client = cluster.client(timeout=20)
        await client.put("warm", "")
        for host in cluster.nodes:
            host.kill()
            cluster.after(outage_s, host.start)

        async with client.lease(ttl=1) as lease:
            assert not lease.lost
            await client.put("key", "", lease=lease)
            await cluster.sleep(3)
            assert not lease.lost and await client.get("key") is not None

    run(scenario)
