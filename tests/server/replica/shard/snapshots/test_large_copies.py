"""Splits and snapshots that take many seconds, under load. A slow disk makes a small shard stand for a large one."""

import asyncio
from contextlib import asynccontextmanager, nullcontext
from unittest.mock import Mock

import pytest

from ostraka.errors import DeadlineExceeded, OstrakaError, OutcomeUnknown
from ostraka_server.base.config import Log, Store
from ostraka_server.replica.calls import errors
from ostraka_server.replica.driver import driver
from ostraka_server.replica.shard import budgets
from ostraka_server.replica.shard.applier import Applier
from ostraka_server.routing.gateway.routing import FIRST_GROUP
from ostraka_server.services.cluster.splitter import Splitter
from ostraka_server.services.hosting import split_preparation, stragglers
from ostraka_server.services.hosting.replica_splits import ReplicaSplits
from tests.simulation.network import Conditions
from tests.simulation.stack.simulator.cluster import KiB, run
from tests.simulation.stack.simulator.sites import MBIT, Distance

pytestmark = pytest.mark.simulation


def make_large(cluster, copy_s):
    """Make one pass over the first shard's store take this long on every node."""
    size = cluster.must_lead.up.replicas.hosted[FIRST_GROUP].store_bytes
    for node in cluster.nodes:
        node.disk.seconds_per_byte = copy_s / size


@asynccontextmanager
async def repeating(cluster, action, interval_s):
    """Repeat an action in the background, and provide the list of its durations."""
    durations = []

    async def repeat():
        while True:
            began = cluster.now
            await action(len(durations))
            durations.append(cluster.now - began)
            await cluster.sleep(interval_s)

    task = asyncio.create_task(repeat())
    yield durations
    assert not task.done(), task.exception()
    task.cancel()


@pytest.mark.deep
def test_a_split_under_heavy_writes_slows_the_writes_but_no_renewal_and_no_read(monkeypatch):
    async def scenario(cluster):
        writer, other, lost = cluster.client(timeout=60), cluster.client(timeout=60), []
        await writer.put_many({"a": "", "z": ""})
        await cluster.sleep(2.0)
        make_large(cluster, copy_s=12.0)

        async with (
            other.lock("a/lock", timeout=2, on_lost=lambda *_: lost.append(cluster.now)),
            repeating(cluster, lambda number: writer.put(f"a/{number}", bytes(1000)), 0.05) as writes,
            repeating(cluster, lambda _: other.get("a"), 0.1) as reads,
        ):
            await other.split("m")
            await cluster.until(lambda: all(group.has_own_store for group in cluster.groups(2)), 60.0)
            await cluster.sleep(2.0)
            assert max(writes) > 5.0, "the changes during the copy must have reached the limit"
            assert max(reads) < 0.5
            assert not lost

    monkeypatch.setattr(budgets, "UNFLUSHED_BYTES_MAX", 50_000)
    run(scenario, store=Store(flush_interval_ms=500))


@pytest.mark.deep
def test_a_new_shard_accepts_any_number_of_small_writes_while_its_store_is_copied():
    async def scenario(cluster):
        client = cluster.client(timeout=1)
        await client.put_many({"a": "", "z": ""})
        await cluster.sleep(2.0)
        make_large(cluster, copy_s=12.0)
        await client.split("m", timeout=10)
        for number in range(50):
            await client.put("z", str(number))
        assert not any(group.has_own_store for group in cluster.groups(2))

    run(scenario, store=Store(flush_interval_ms=500, unflushed_entries_max=20))


@pytest.mark.deep
def test_the_flush_after_the_copy_of_a_split_delays_no_request():
    async def scenario(cluster):
        client = cluster.client(timeout=1)
        await client.put_many({"a": "", "z": ""})
        await cluster.sleep(1.0)
        make_large(cluster, copy_s=3.0)
        await client.split("m", timeout=10)
        for key in "az" * 25:
            await client.put(key, "")

        for node in cluster.nodes:
            for hosted in node.up.replicas.hosted.values():
                hosted.flusher._runner = Mock(run=lambda _: asyncio.Future())
        await cluster.until(lambda: all(group.has_own_store for group in cluster.groups(2)), 20.0)
        for key in "az":
            await client.put(key, "new")
            assert (await client.get(key)).value == b"new"
        assert all(group.machine.unflushed_entries > 20 for group in cluster.groups(2))

    run(scenario, store=Store(flush_interval_ms=500, unflushed_entries_max=20))


@pytest.mark.deep
def test_a_lock_in_a_new_shard_does_not_wait_for_the_flushes_of_the_followers():
    async def scenario(cluster):
        client = cluster.client(timeout=10)
        lost = []
        make_large(cluster, copy_s=3.0)
        async with client.lock("z", timeout=2, on_lost=lambda *_: lost.append(cluster.now)):
            for node in cluster.followers:
                node.disk.hung_until["store"] = cluster.now + 4.0
            await client.split("m")
            await cluster.until(lambda: all(group.has_own_store for group in cluster.groups(2)), 20.0)
            assert not lost

    run(scenario, store=Store(flush_interval_ms=10_000))


@pytest.mark.deep
def test_every_voter_divides_its_leases_before_the_split_is_proposed(monkeypatch):
    async def scenario(cluster):
        client = cluster.client(timeout=20)
        keys = [f"{half}/{number}" for half in "az" for number in range(40)]
        await asyncio.gather(*(client.put(key, "", ttl=10) for key in keys))
        await client.split("m")
        await cluster.until(lambda: [len(each.machine.lessor.leases) for each in cluster.groups(2)] == [40] * 3, 1.0)
        assert unfiled_at_split == [0, 0, 0]
        assert await client.count("a", "zz") == 80

        await cluster.sleep(11.0)
        assert await client.count("a", "zz") == 0
        assert not any(list(node.up.replicas.splits.planned()) for node in cluster.nodes)

    async def divide_leases(splits):
        machine = splits._group.machine
        unfiled_at_split.append(len(machine.lessor.division_at(machine.key_range.end)._unfiled))
        return await original(splits)

    unfiled_at_split, original = [], ReplicaSplits.divide_leases
    monkeypatch.setattr(ReplicaSplits, "divide_leases", divide_leases)
    monkeypatch.setattr(split_preparation, "DIVIDED_LEASES_MAX", 2)
    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("where", [{"key": "m"}, {"shard": 1}])
def test_a_split_outlasts_the_default_timeout_while_it_is_being_prepared(monkeypatch, where):
    async def scenario(cluster):
        client = cluster.client(timeout=1)
        await asyncio.gather(*(client.put(f"{half}/{number}", "", ttl=60) for half in "az" for number in range(40)))
        with pytest.raises(DeadlineExceeded, match="still preparing"):
            await client.split(**where, timeout=0.5)

        began = cluster.now
        assert (await client.split(**where)).shard == 2
        assert cluster.now - began > 2.0

    monkeypatch.setattr(split_preparation, "DIVIDED_LEASES_MAX", 2)
    monkeypatch.setattr(split_preparation, "DIVISION_PAUSE_S", 0.1)
    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("recovers", [True, False])
def test_a_split_that_was_prepared_at_the_end_of_a_timeout_gets_one_more(monkeypatch, recovers):
    async def scenario(cluster):
        async def split(splitter, group, at, deadline):
            requests.append(cluster.now)
            if len(requests) == 1:
                raise errors.RequestFailed(errors.still_preparing_split(at))
            if cluster.now < requests[0] + 1:
                raise errors.RequestFailed(errors.deadline(surely_not_done=False))
            if not recovers:
                raise errors.RequestFailed(errors.deadline(surely_not_done=True))
            return await original(splitter, group, at, deadline)

        requests, original = [], Splitter.split
        monkeypatch.setattr(Splitter, "split", split)
        client = cluster.client(timeout=1)
        if recovers:
            assert (await client.split("m")).shard == 2
        else:
            with pytest.raises(OutcomeUnknown):
                await client.split("m")

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize(("late", "succeeds"), [({1, 3}, True), ({1, 2}, False)])
def test_a_split_at_a_key_continues_unless_two_responses_in_a_row_are_late(monkeypatch, late, succeeds):
    async def scenario(cluster):
        async def split(splitter, group, at, deadline):
            requests.append(at)
            if len(requests) in late:
                await cluster.sleep(2.0)
            elif len(requests) > 3:
                return await original(splitter, group, at, deadline)
            raise errors.RequestFailed(errors.still_preparing_split(at))

        requests = []
        original = Splitter.split
        monkeypatch.setattr(Splitter, "split", split)
        with nullcontext() if succeeds else pytest.raises(OutcomeUnknown):
            await cluster.client(timeout=1).split("m")
        assert len(requests) == (4 if succeeds else 2)

    run(scenario)


@pytest.mark.deep
def test_a_split_without_a_key_is_repeated_during_the_search_but_not_after_an_unknown_outcome(monkeypatch):
    async def scenario(cluster):
        async def split(splitter, group, at, deadline):
            raise errors.RequestFailed(replies.pop(0))

        replies = [errors.still_preparing_split(b""), errors.deadline(surely_not_done=False), errors.invalid("unused")]
        monkeypatch.setattr(Splitter, "split", split)
        with pytest.raises(OutcomeUnknown):
            await cluster.client(timeout=1).split(shard=1)
        assert len(replies) == 1, "a third request could split the shard twice"

    run(scenario)


@pytest.mark.deep
def test_a_split_is_rejected_if_a_follower_has_no_room():
    async def scenario(cluster):
        client, tight = cluster.client(), cluster.followers[0]
        await client.put_many({f"z/{number}": bytes(10_000) for number in range(20)})
        await cluster.sleep(2.0)
        tight.leave_disk_space(spare_bytes=50_000)
        await cluster.sleep(2.0)
        with pytest.raises(OstrakaError, match=f"disk of {tight.config.node} does not have enough space"):
            await client.split("m")

    run(scenario, store=Store(flush_interval_ms=500))


@pytest.mark.deep
def test_a_follower_that_cannot_copy_a_new_shard_continues_and_recovers_when_it_has_room():
    async def scenario(cluster):
        client, tight = cluster.client(), cluster.followers[0]
        await client.put_many({f"z/{number}": bytes(10_000) for number in range(20)})
        await cluster.sleep(2.0)
        tight.kill()  # A node that is down cannot be checked.
        await cluster.sleep(4.0)
        await client.split("m")
        tight.disk.free_bytes = cluster.must_lead.up.replicas.reserve.needed_bytes + 50_000
        tight.start()
        await cluster.until_serves(tight)

        await cluster.until(
            lambda: 2 in tight.up.replicas.groups and tight.up.replicas.hosted[2].sink.lacks_space, 20.0
        )
        await client.put("a", "new")
        await cluster.until(
            lambda: tight.up.group.machine.get(b"a") and not tight.up.group.machine.unflushed_entries, 5.0
        )
        assert (await cluster.client_through(tight).get("z/0")).value == bytes(10_000)
        assert any("no room for a copy" in each.message for each in tight.up.node.status.monitor.current())

        tight.free_disk()
        await cluster.until(lambda: tight.up.replicas.groups[2].has_own_store, 10.0)
        await cluster.sleep(1.0)
        assert not tight.up.node.status.monitor.current()

    run(scenario, store=Store(flush_interval_ms=500))


@pytest.mark.deep
def test_a_replica_that_is_slower_than_the_load_is_reported(monkeypatch):
    async def scenario(cluster):
        client, slow = cluster.client(), cluster.followers[0]
        monitor = slow.up.node.status.monitor
        slow.disk.slowness["store"] = 4000.0
        async with repeating(cluster, lambda number: client.put("key", str(number)), 0.02):
            await cluster.until(lambda: bool(monitor.latest), 20.0)
        assert "written faster than it can fetch and apply" in monitor.latest[0].message

        slow.disk.slowness.clear()
        await cluster.until(lambda: not monitor.latest, 20.0)

    monkeypatch.setattr(stragglers, "NO_GAIN_S", 5.0)
    run(scenario, store=Store(flush_interval_ms=100, unflushed_entries_max=10))


@pytest.mark.deep
def test_a_returning_replica_needs_one_snapshot_although_its_catch_up_outlasts_the_log(monkeypatch):
    async def scenario(cluster):
        client, away, leader = cluster.client(), cluster.followers[0], cluster.must_lead
        cluster.wires.frames.conditions = Conditions(delay_s=(0.02, 0.021))
        async with repeating(cluster, lambda number: client.put("key", str(number)), 0.04):
            slot = away.up.group.replica.decided_through
            away.kill()
            await cluster.until(lambda: leader.up.replicas.log.base(FIRST_GROUP) > slot, 30.0)
            make_large(cluster, copy_s=5.0)
            away.start()
            await cluster.until_serves(away)

            hosted = away.up.replicas.hosted[FIRST_GROUP]
            await cluster.until(lambda: hosted.sink.installed and not hosted.group.lag_s, 90.0)
            assert hosted.sink.installed == 1

            # The log is no longer kept once the replica has caught up.
            await cluster.until(lambda: leader.up.replicas.log.held(FIRST_GROUP).entries <= 40, 10.0)

    monkeypatch.setattr(driver, "DECIDED_BYTES_MAX", 1)  # The replica fetches only twice as fast as the load writes.
    run(scenario, store=Store(flush_interval_ms=50), log=Log(segment_bytes=512 * KiB, retain_entries=40))


@pytest.mark.deep
def test_a_replica_that_has_begun_to_fetch_the_log_needs_no_snapshot_although_the_log_overflows(monkeypatch):
    """Such a replica has no source, so its notices name no slot."""

    async def scenario(cluster):
        leader = cluster.must_lead
        away = cluster.followers[0]
        client = cluster.client(near=leader)
        slot = away.up.group.replica.decided_through
        away.kill()
        for number in range(100):
            await client.put(f"old {number}", value)
        assert leader.up.replicas.log.base(FIRST_GROUP) <= slot

        for other in (leader, *cluster.followers):
            cluster.sites.separate(other.number, away.number, Distance(0.02, 2 * MBIT))
        away.start()
        await cluster.until_serves(away)
        hosted = away.up.replicas.hosted[FIRST_GROUP]
        await cluster.until(lambda: hosted.group.replica.decided_through > slot + 1, 5.0)

        # These writes exceed the retention seconds before the replica has fetched the earlier entries.
        await asyncio.gather(*(client.put(f"new {number}", value) for number in range(30)))
        goal = leader.up.group.replica.decided_through
        await cluster.until(lambda: hosted.group.replica.decided_through >= goal, 30.0)
        assert not hosted.sink.installed

    value = bytes(16_000)
    monkeypatch.setattr(driver, "DECIDED_BYTES_MAX", len(value))
    log = Log(segment_bytes=512 * KiB, retain_bytes=110 * len(value))
    run(scenario, distance=Distance(0.002), store=Store(flush_interval_ms=50), log=log)


@pytest.mark.deep
def test_a_lock_survives_held_back_writes_that_overload_its_node(monkeypatch):
    async def scenario(cluster):
        lock = cluster.client().lock("leader", timeout=1)
        await lock.acquire()
        gateway = cluster.must_lead.up.gateway
        with monkeypatch.context() as held_back:
            held_back.setattr(Applier, "is_near_limit", True)
            writer = cluster.client(timeout=20)
            writes = asyncio.gather(*(writer.put(f"k{number}", bytes(16_000)) for number in range(100)))
            await cluster.sleep(5.0)
            assert gateway.waiting
        await writes
        await lock.release()

    run(scenario)
