"""A cluster that has permanently lost a quorum continues after `recover`."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from unittest.mock import patch

import pytest

from ostraka.errors import ChangeRejected, Compacted, InvalidRequest, NoSuchNode, OstrakaError
from ostraka.txn import Put
from ostraka.v1.recovery_pb2 import GroupRecovery, ReadLogRequest, RecoverResponse
from ostraka_server.base.config import Placement, Store
from ostraka_server.routing.peers.admission.standing import NodeRemoved
from ostraka_server.services.recovery.remote import READ_LOG
from tests.simulation.stack.scenarios.recovery import (
    admit,
    contents,
    crash_points,
    lose,
    miss_two_splits,
    paused,
    place,
    random_loss,
    recover,
    request,
    run,
    survive_crash,
)
from tests.simulation.stack.simulator.cluster import LOG, Cluster, SimulatedClient
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation

FOREVER_S = 1000.0


async def token(client: SimulatedClient, name: str = "lock") -> int:
    async with client.lock(name) as lock:
        return lock.token


async def next_numbers(client: SimulatedClient, name: str) -> tuple[int, int]:
    """Return the id of a new job, and the token of a new permit."""
    async with client.semaphore(name, 1) as permit:
        ticket = permit.token
    return await client.queue(name).put("job"), ticket


@pytest.mark.deep
def test_the_survivor_keeps_its_accepted_writes_and_the_cluster_grows_again() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, leader, (first, survivor) = cluster.client(timeout=20), cluster.must_lead, cluster.followers
        lose(cluster, first)
        before = await token(client)
        await asyncio.gather(*(client.put(key, key) for key in "abc"))
        written = await client.put("last", "last")
        lose(cluster, leader)
        assert survivor.up.group.machine.get(b"last") is None, "the survivor has only accepted the last write"

        planned = await request(client, [first, leader])
        await cluster.sleep(5.0)
        assert planned.state == RecoverResponse.PLANNED and survivor.up.group.replica.epoch == 1
        plan = await recover(cluster, [first, leader])
        assert (plan.id, plan.revision_jump) == (planned.plan.id, 1 << 32)
        assert [(each.shard, each.node) for each in plan.groups] == [(0, survivor.name), (1, survivor.name)]
        assert await contents(client) == {key: key for key in ("a", "b", "c", "last")}
        assert (await client.get("last")).mod_revision > written.revision + (1 << 31)
        assert before + (1 << 31) < await token(client) < 1 << 53

        await admit(cluster, client, 2)
        await cluster.until(lambda: all(len(cluster.voters(group)) == 3 for group in (0, 1)), 20.0)
        await cluster.until_caught_up()
        lose(cluster, survivor)
        assert (await cluster.client(timeout=20).put("last", "again", prev=True)).prev.value == b"last"

    run(scenario)


@pytest.mark.deep
def test_the_job_ids_and_recipe_tokens_of_lost_writes_are_not_issued_again() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, leader, (first, survivor) = cluster.client(timeout=20), cluster.must_lead, cluster.followers
        # After these puts, the client predicts its next id, which another client then uses in a lost write.
        kept = [await client.queue("old").put("job") for _ in range(5)]
        await cluster.until_caught_up()
        survivor.kill()
        other = cluster.client(timeout=20)
        lost = {name: await next_numbers(other, name) for name in ("old", "new")}
        lose(cluster, first, leader)
        survivor.start()
        await recover(cluster, [first, leader])
        assert (kept, lost) == ([1, 2, 3, 4, 5], {"old": (6, 1), "new": (1, 1)})

        for name in lost:
            job_id, ticket = await next_numbers(client, name)
            assert 1 << 32 < job_id < 1 << 53 and 1 << 32 < ticket < 1 << 53
            assert await next_numbers(client, name) == (job_id + 1, ticket + 1)
        assert await client.increment("an ordinary counter") == 1

    run(scenario)


@pytest.mark.deep
def test_lost_nodes_that_return_are_rejected_even_after_the_survivor_has_restarted() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (survivor, *lost) = cluster.client(timeout=20), cluster.nodes
        for host in lost:
            host.kill()
        await recover(cluster, lost)
        await client.put("key", "recovered")
        survivor.kill(power_loss=True)
        survivor.start()
        for host in lost:
            host.start()
        await cluster.until(lambda: all(isinstance(host.ended_by, NodeRemoved) for host in lost), 30.0)
        assert await contents(client) == {"key": "recovered"}

    run(scenario)


@pytest.mark.deep
def test_positions_in_the_lost_history_are_rejected_and_earlier_ones_continue() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, lost = cluster.client(timeout=20), [cluster.must_lead, *cluster.followers]
        survivor = lost.pop()
        kept = (await client.put("key", "kept")).revision
        await cluster.sleep(2.0)
        async with client.watch("key", after=kept) as watch:
            cluster.cut_off([survivor], FOREVER_S)
            await cluster.sleep(4.0)
            gone, before = (await client.put("key", "gone")).revision, await token(client)
            then_ms = survivor.wall.unix_ms()
            assert (await watch.poll(10)).value == b"gone"
            lose(cluster, *lost)
            await cluster.sleep(2.0)
            await recover(cluster, lost)
            for number in range(10):
                await client.put("key", f"new {number}")
            with pytest.raises(Compacted, match="was lost"):
                await watch.poll(20)
        assert survivor.up.group.machine.check_lost(survivor.up.group.machine.revision_at(then_ms)) is not None
        with pytest.raises(Compacted, match="was lost") as error:
            await client.get("key", revision=gone)
        assert (await client.get("key", revision=error.value.compact_revision)).value == b"kept"
        assert (await client.get("key", revision=kept)).value == b"kept"
        async with client.watch("key", after=kept, until=gone) as watch:
            with pytest.raises(Compacted, match="was lost"):
                await watch.poll(20)
        async with client.watch("key", after=kept) as watch:
            assert (await watch.poll(20)).value == b"new 0"
        assert await token(client) > before

    run(scenario)


@pytest.mark.deep
def test_a_client_that_knows_lost_splits_continues_and_their_numbers_are_not_reused() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (survivor, *lost) = cluster.client(timeout=20), cluster.nodes
        await cluster.sleep(2.0)
        cluster.cut_off([survivor], FOREVER_S)
        through_lost = cluster.client_through(lost[0], timeout=20)
        numbers = {(await through_lost.split(key)).shard for key in "gmt"}
        await through_lost.configure_placement(paused=True, wait=False)
        for key in "ahnz":
            await client.put(key, "gone")
        while (layout := (await client.shards()).layout) < 4:
            await cluster.sleep(0.1)
        version = lost[0].up.node.roster.directory.version
        lose(cluster, *lost)
        await recover(cluster, lost)
        lease = client.lease(60)
        await lease.grant()
        await client.txn(then=[Put(key, "new", lease=lease) for key in "az"])
        assert await contents(client) == {"a": "new", "z": "new"}
        assert (await client.shards()).layout > layout and (await client.nodes()).version > version
        assert not numbers & {(await client.split(key)).shard for key in "cpx"}
        await lease.revoke()
        assert await contents(client) == {}

    run(scenario)


@pytest.mark.deep
def test_requests_that_could_do_harm_are_rejected() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (survivor, first, second) = cluster.client(), cluster.nodes
        first.kill()
        with pytest.raises(ChangeRejected, match="every group has a quorum"):
            await request(client, [first])
        with pytest.raises(ChangeRejected, match="n3 is still running"):
            await request(client, [first, second])
        second.kill()
        with pytest.raises(ChangeRejected, match="n3 does not respond"):
            await request(client, [first])
        with pytest.raises(ChangeRejected, match="n1 is still running"):
            await request(client, cluster.nodes)
        with pytest.raises(ChangeRejected, match="not the ID of the current plan"):
            await request(client, [first, second], confirm="0123456789")
        with pytest.raises(InvalidRequest, match="no lost node"):
            await request(client, [])
        with pytest.raises(NoSuchNode):
            await request(client, [first, second, cluster.join()])
        plan = (await request(client, [first, second])).plan
        read = ReadLogRequest(plan=plan.id, group=1, first_slot=1)
        with pytest.raises(ChangeRejected, match="not executing this plan"):
            await client._core.caller.call_node(survivor.address, READ_LOG, read, timeout=1.0)
        second.start()
        await client.put("key", "value", timeout=10)
        with pytest.raises(ChangeRejected, match="n3 is still running"):
            await request(client, [first, second], confirm=plan.id)
        assert survivor.up.group.replica.epoch == 1

    run(scenario)


@pytest.mark.deep
def test_a_wiped_node_under_a_lost_name_does_not_count_as_running() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, lost = cluster.client(cluster.nodes[0].address, timeout=20), cluster.nodes[1:]
        await client.put("key", "value")
        await cluster.sleep(1.0)
        lose(cluster, lost[0])
        wiped = cluster.wipe(lost[1])
        await cluster.sleep(2.0)
        await recover(cluster, lost)
        await client.add_node(wiped.name, wait=False)
        await cluster.until_serves(wiped)
        assert await contents(cluster.client_through(wiped, timeout=20)) == {"key": "value"}

    run(scenario)


@pytest.mark.deep
def test_only_groups_without_a_quorum_change_and_a_shard_without_a_copy_needs_consent() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (n1, n2, n3, _, n5, n6, n7) = await paused(cluster, "h", "p"), cluster.nodes
        healthy, reduced, empty = (shard.shard for shard in (await client.shards()).shards)
        await place(cluster, client, healthy, n1, n2, n5)
        await place(cluster, client, reduced, n3, n5, n6)
        await place(cluster, client, empty, n5, n6, n7)
        revisions = [(await client.put(key, key)).revision for key in "aiq"]
        before = await token(client, "z")
        await cluster.sleep(1.0)
        lose(cluster, *(lost := [n5, n6, n7]))
        with pytest.raises(ChangeRejected, match=f"no survivor has a copy of shard {empty}"):
            await request(client, lost)
        plan = await recover(cluster, lost, accept_empty=True)
        assert {each.shard: each.source for each in plan.groups if each.shard} == {
            reduced: GroupRecovery.COPY,
            empty: GroupRecovery.EMPTY,
        }
        assert await contents(client) == {"a": "a", "i": "i"}
        assert (await client.put("a", "b")).revision == revisions[0] + 1 and not n1.up.group.machine.forced_slot
        assert before < await token(client, "z") < 1 << 53
        with pytest.raises(Compacted):
            await client.get("q", revision=revisions[2])
        await client.put("q", "new")
        await client.configure_placement(paused=False, wait_timeout=60)
        await cluster.until(lambda: all(len(cluster.voters(each)) == 3 for each in (healthy, reduced, empty)), 30.0)
        await cluster.until_caught_up()
        lose(cluster, n1)
        assert await contents(client) == {"a": "b", "i": "i", "q": "new"}

    run(scenario, size=7)


@pytest.mark.deep
@pytest.mark.parametrize("source", [GroupRecovery.EMPTY, GroupRecovery.PARENT], ids=GroupRecovery.Source.Name)
def test_a_shard_without_a_copy_of_its_own_repeats_no_job_id_or_recipe_token(source: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (n1, n2, n3, n4, n5) = await paused(cluster), cluster.nodes
        if source == GroupRecovery.EMPTY:
            await client.split("_")
            await place(cluster, client, 1, n1, n2, n3)
            await place(cluster, client, 2, n3, n4, n5)
        else:
            await place(cluster, client, 1, n1, n3, n4)
            await cluster.until_caught_up()
            n1.kill()
            await client.split("_")
        assert await next_numbers(client, "q") == (1, 1)
        await cluster.sleep(1.0)
        lose(cluster, n3, n4, n5)
        if source == GroupRecovery.PARENT:
            n1.start()

        plan = await recover(cluster, [n3, n4, n5], accept_empty=True)
        assert plan.groups[-1].source == source
        assert min(await next_numbers(cluster.client(timeout=20), "q")) > 1 << 32

    run(scenario, size=5)


@pytest.mark.deep
def test_missed_splits_are_repeated_without_overriding_a_surviving_child() -> None:
    async def scenario(cluster: Cluster) -> None:
        plan = await recover(cluster, await miss_two_splits(cluster))
        sources = [(each.node, each.source) for each in plan.groups[1:]]
        assert sources == [("n1", GroupRecovery.COPY), ("n4", GroupRecovery.COPY), ("n1", GroupRecovery.PARENT)]
        client = cluster.client(timeout=20)
        assert await contents(client) == {"a": "old", "n": "new", "z": "old"}
        await admit(cluster, client, 1)
        await client.configure_placement(paused=False, wait_timeout=60)
        await cluster.until(lambda: all(len(cluster.voters(each.shard)) == 3 for each in plan.groups), 30.0)
        await cluster.until_caught_up()
        lose(cluster, cluster.nodes[0])
        assert await contents(client) == {"a": "old", "n": "new", "z": "old"}

    run(scenario)


@pytest.mark.deep
def test_a_child_that_is_created_again_keeps_the_entries_of_a_survivor_without_a_store() -> None:
    async def scenario(cluster: Cluster) -> None:
        lost, (_, n4) = await miss_two_splits(cluster), cluster.nodes
        middle = max(n4.up.replicas.groups)
        n4.kill()
        n4.lose_store(middle)
        n4.start()
        plan = await recover(cluster, lost)
        assert [each.source for each in plan.groups[2:]] == [GroupRecovery.PARENT] * 2
        assert await contents(cluster.client(timeout=20)) == {"a": "old", "n": "new", "z": "old"}

    run(scenario)


@pytest.mark.deep
def test_a_survivor_without_any_store_keeps_its_log_and_can_restart() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (survivor, *lost) = cluster.client(timeout=20), cluster.nodes
        for number in range(20):
            await client.put("early", str(number))
        await cluster.until(lambda: survivor.up.group.applier.base > 0, 10.0)
        await cluster.sleep(1.0)
        await client.put("last", "kept")
        await cluster.sleep(0.05)
        lose(cluster, *lost)
        survivor.kill()
        survivor.lose_store(1)
        survivor.start()
        plan = await recover(cluster, lost, accept_empty=True)
        assert plan.groups[1].source == GroupRecovery.EMPTY
        survivor.kill(power_loss=True)
        survivor.start()
        assert (await client.get("last")).value == b"kept"

    run(scenario, log=replace(LOG, retain_entries=5), store=Store(flush_interval_ms=100))


@pytest.mark.deep
def test_a_node_that_only_the_lost_nodes_have_admitted_is_rejected() -> None:
    async def scenario(cluster: Cluster) -> None:
        survivor, *lost = cluster.nodes
        survivor.kill()
        stranger = cluster.join()
        await cluster.sleep(2.0)
        await cluster.client(timeout=20).add_node(stranger.name, wait=False)
        await cluster.until_serves(stranger)
        stranger.kill()
        lose(cluster, *lost)
        survivor.start()
        await recover(cluster, lost)
        stranger.start()
        await cluster.sleep(2.0)
        with pytest.raises(ChangeRejected, match="history that a recovery has lost"):
            await cluster.client(survivor.address).add_node(stranger.name)

    run(scenario)


async def _lose_all_but_a_copy_and_a_log(cluster: Cluster) -> list[Host]:
    """Lose three of five voters. One survivor has an old copy, and the other has the last writes but no store."""
    client, lost = cluster.client(timeout=20), [cluster.must_lead, *cluster.followers]
    old, storeless = lost.pop(), lost.pop()
    await client.put("first", "kept")
    await cluster.sleep(1.0)
    old.kill()
    for number in range(40):
        await client.put("middle", str(number))
    await cluster.until(lambda: storeless.up.group.applier.base > 20, 10.0)
    await client.put("last", "kept")
    await cluster.sleep(0.2)
    lose(cluster, *lost)
    storeless.kill()
    storeless.lose_store(1)
    for host in cluster.nodes:
        host.start()
    await cluster.until(lambda: all(cluster.serving), 5.0)
    return lost


SHORT_LOGS = {
    "size": 5,
    "placement": Placement(replicas=5),
    "log": replace(LOG, retain_entries=5),
    "store": Store(flush_interval_ms=100),
}


@pytest.mark.deep
def test_entries_that_only_a_survivor_without_a_store_has_are_kept() -> None:
    async def scenario(cluster: Cluster) -> None:
        await recover(cluster, await _lose_all_but_a_copy_and_a_log(cluster))
        found = await contents(cluster.client(timeout=20))
        assert (found["first"], found["last"]) == ("kept", "kept")
        await cluster.until_caught_up()

    with (
        patch("ostraka_server.services.recovery.survivor.PAGE_SLOTS", 7),
        patch("ostraka_server.services.recovery.survivor.PAGE_BYTES", 100),
        patch("ostraka_server.services.recovery.recovery.RESPONSE_BYTES_MAX", 50),
    ):
        run(scenario, **SHORT_LOGS)


@pytest.mark.deep
def test_a_staged_transaction_whose_anchor_is_lost_releases_its_keys() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (n1, n2, n3, n4, n5) = await paused(cluster, "m"), cluster.nodes
        await place(cluster, client, 1, n3, n4, n5)
        await place(cluster, client, 2, n1, n2, n3)
        await client.transfer_leader(1, n5.name)
        await client.transfer_leader(2, n1.name)
        staging = n1.up.replicas.groups[2].machine.staging
        txn = asyncio.create_task(client.txn(then=[Put("a", "txn"), Put("z", "txn")], timeout=1))
        while not staging.stages:
            await cluster.sleep(0.0001)
        lose(cluster, n4, n5)
        with suppress(OstrakaError):
            await txn
        await cluster.sleep(5.0)
        assert staging.stages, "the transaction cannot finish without its anchor"
        await recover(cluster, [n4, n5])
        await client.put("z", "free")
        assert await contents(client) == {"z": "free"}

    run(scenario, size=5)


@pytest.mark.deep
def test_a_second_plan_replaces_one_whose_survivor_is_lost_too() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (first, second, *lost) = cluster.client(timeout=20), cluster.nodes
        await client.put("key", "value")
        await cluster.sleep(1.0)
        lose(cluster, *lost)
        planned = (await request(client, lost)).plan
        started = (await request(client, lost, confirm=planned.id)).plan
        await cluster.until(lambda: first.up.group.replica.epoch > started.epoch, 5.0)
        lose(cluster, first)
        plan = await recover(cluster, [*lost, first])
        assert plan.epoch > started.epoch + 1 and plan.revision >= started.revision + (1 << 32)
        assert {each.node for each in plan.groups} == {second.name}
        assert await contents(client) == {"key": "value"}

    run(scenario, size=5, placement=Placement(replicas=5))


@pytest.mark.deep
def test_two_operators_confirm_at_the_same_time_and_the_nodes_finish_without_them() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, (first, second, *lost) = cluster.client(timeout=20), cluster.nodes
        await client.put("key", "value")
        await cluster.sleep(1.0)
        lose(cluster, *lost)
        plan, operators = (await request(client, lost)).plan, map(cluster.client_through, (first, second))
        confirmations = (request(each, lost, confirm=plan.id) for each in operators)
        assert {each.plan.id for each in await asyncio.gather(*confirmations)} == {plan.id}
        assert (await client.put("key", "other", prev=True)).prev.value == b"value"
        await cluster.sleep(1.0)
        assert (await request(client, lost, confirm=plan.id)).state == RecoverResponse.FINISHED

    run(scenario, size=5, placement=Placement(replicas=5))


@pytest.mark.deep
def test_a_recovery_resumes_after_a_survivor_has_crashed() -> None:
    points = crash_points()
    for number, point in points[len(points) // 6 :: len(points) // 3]:
        survive_crash(number, point)


@pytest.mark.deep
@pytest.mark.parametrize("seed", range(1, 3))
def test_random_losses_under_load_with_splits(seed: int) -> None:
    random_loss(seed)
