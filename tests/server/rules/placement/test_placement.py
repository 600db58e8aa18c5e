"""Each shard is on three of N nodes, and the cluster moves, repairs and balances replicas while it serves requests."""

from contextlib import ExitStack
from dataclasses import replace
from functools import partial

import pytest

from ostraka.checking import Outcome
from ostraka.errors import ChangeRejected
from ostraka.txn import Get, Put, value
from ostraka_server.base.config import Placement
from ostraka_server.routing.gateway.routing import FIRST_GROUP, SYSTEM_GROUP
from tests.simulation.stack.helpers.placement import (
    epochs,
    is_led,
    move,
    must,
    outsiders,
    request_voters,
    settled,
    sharded,
)
from tests.simulation.stack.helpers.upgrades import at_first_level
from tests.simulation.stack.scenarios import scale_out
from tests.simulation.stack.scenarios.scale_out import THREE, has_live_voters
from tests.simulation.stack.simulator.cluster import Cluster, SimulatedClient, run
from tests.simulation.stack.simulator.disk import PLENTY
from tests.simulation.stack.workloads.background import Load
from tests.simulation.stack.workloads.leases import LeaseById

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

DEAD_AFTER_S = 5.0
IMPATIENT = Placement(replicas=3, dead_after_ms=int(DEAD_AFTER_S * 1000), stable_after_ms=4000)
KEYS = "key 1", "key 3", "key 5"


def test_a_shard_is_moved_away_and_back_repeatedly_under_transactions_and_leases() -> None:
    scale_out.move_away_and_back(seed=1, times=6)


def test_no_request_fails_while_the_cluster_grows_to_six_nodes_and_shrinks_again() -> None:
    scale_out.grow_and_shrink(seed=1)


def test_every_shard_stays_available_when_one_of_three_zones_is_lost() -> None:
    scale_out.lose_a_zone(seed=1, nodes=9, shards=4)


def test_a_deletion_survives_a_power_loss_at_each_of_its_crash_points() -> None:
    for crash in scale_out.deletion_crashes(seed=1, loses_power=True):
        crash()


def test_a_node_that_missed_a_split_and_the_moves_of_both_halves_gets_exactly_its_replicas() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, ["t"], paused=True)
        (kept,) = cluster.watch.child_shards
        absent = next(host for host in cluster.voters(FIRST_GROUP) if host in cluster.voters(kept))
        await client.put_many({"a": "parent", "n": "child", "z": "kept"})
        absent.kill()
        child = (await client.split("m")).shard
        for shard in (FIRST_GROUP, child):
            await move(cluster, client, shard, absent, outsiders(cluster, shard)[-1])
        absent.start()
        await cluster.until_serves(absent)
        await settled(cluster, client)
        assert absent.stores == set(absent.up.replicas.groups) == {SYSTEM_GROUP, kept}
        through = cluster.client_through(absent)
        assert [(await through.get(key)).value for key in "anz"] == [b"parent", b"child", b"kept"]

    run(scenario, size=5, placement=THREE)


def test_one_seal_replaces_every_voter_under_load() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, paused=True)
        old, new, epoch = cluster.voters(FIRST_GROUP), outsiders(cluster, FIRST_GROUP), epochs(cluster)[FIRST_GROUP]
        async with Load(cluster, cluster.client(), cluster.old_client(), callers=2) as load:
            assert request_voters(cluster, FIRST_GROUP, new)
            await must(cluster, "the old voters delete their stores", lambda: all(len(h.stores) == 1 for h in old))
            await settled(cluster, client)
        assert (cluster.voters(FIRST_GROUP), epochs(cluster)[FIRST_GROUP]) == (new, epoch + 1)
        assert {each.outcome for each in load.history.operations()} == {Outcome.OK}
        await load.check()

    run(scenario, size=6, placement=THREE)


def test_a_restart_moves_nothing_but_a_node_that_stays_down_is_repaired_without_a_command() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, KEYS)
        before, host = epochs(cluster), cluster.leader_of(SYSTEM_GROUP)
        assert len(host.stores) == 3
        async with Load(cluster, callers=1) as load:
            host.kill()
            await cluster.sleep(DEAD_AFTER_S - 1.0)
            host.start()
            await cluster.sleep(DEAD_AFTER_S)
            assert epochs(cluster) == before
            host.kill(power_loss=True)
            await must(cluster, "every group has live voters", partial(has_live_voters, cluster))
        assert sorted(len(cluster.voters(number)) for number in before) == [3, 3, 3, 3, 5]
        assert [node.node for node in (await settled(cluster, client)).nodes if node.dead] == [host.name]
        await load.check()

    run(scenario, size=6, placement=IMPATIENT)


async def use_every_request(client: SimulatedClient) -> None:
    """Make every kind of request on the shards of "a" and "z", and check the results."""
    async with client.watch(prefix="") as watch:
        first = await client.put("a", "1")
        await client.put_many({"b": "2", "z": "3"})
        assert sorted([(await watch.poll(5.0)).key for _ in range(3)]) == [b"a", b"b", b"z"]
    assert (await client.get("a")).value == b"1"
    assert (await client.get("a", serializable=True, min_revision=first.revision)).value == b"1"
    assert (await client.read("absent")).revision >= first.revision
    assert len(await client.get_many(["a", "z"])) == 2
    position = await client.position()
    assert await client.increment("a") == 2
    assert (await client.get("a", revision=position)).value == b"1"
    assert [each.key async for each in client.range(page_size=1)] == [b"a", b"b", b"z"]
    assert await client.count("a", "zz") == 3
    assert (await client.txn([value("a") == "2"], then=[Put("b", "4")])).succeeded
    assert (await client.txn([value("z") == "3"], then=[Put("a", "5"), Get("z")])).results[1].value == b"3"
    assert await client.expire("b", 60)
    assert 0 < await client.ttl("b") <= 60
    async with client.lease(5.0, near="a") as lease, client.lock("lock", 5.0) as lock:
        await client.put("z leased", "", lease=lease)
        await client.put("z", "fenced", fence=("lock", lock.token))
        assert [each.name for each in await client.locks()] == [b"lock"]
        assert await client.leases()
    assert await client.get("z leased") is None
    await client.raise_token_floor(1000)
    assert (await client.delete("a", end="zz")).deleted == 3
    await client.compact(await client.position())
    assert all(shard.leader_node for shard in (await client.shards()).shards if shard.shard != SYSTEM_GROUP)


@pytest.mark.parametrize("has_system_leader", [True, False])
def test_a_node_without_any_shard_serves_every_kind_of_request(has_system_leader: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, paused=True)
        child = (await client.split("m")).shard
        entry, *others = outsiders(cluster, FIRST_GROUP)
        leaving = next(host for host in cluster.voters(child) if host in cluster.voters(SYSTEM_GROUP))
        await move(cluster, client, child, leaving, others[0])
        await settled(cluster, client)
        assert entry.stores == {SYSTEM_GROUP}
        if not has_system_leader:
            for host in cluster.nodes:  # The system group's messages are lost, and all others arrive.
                host.up.replicas.groups[SYSTEM_GROUP].stepper.receive = lambda *message: None
                host.up.replicas.groups[SYSTEM_GROUP].replica.receive_idle_heartbeat = lambda *message: None
            await must(cluster, "the system group has no leader", lambda: not is_led(cluster, SYSTEM_GROUP))
        through = cluster.client_through(entry)
        await use_every_request(through)
        lease = LeaseById(through, cluster, cluster.random)
        await lease.grant(5.0)
        await lease.put("z by id")
        assert await lease.renew()
        await lease.revoke()
        assert await through.get("z by id") is None
        assert is_led(cluster, SYSTEM_GROUP) == has_system_leader

        # The final check for leftover state does not know this fault, and would find an undecided proposal.
        if not has_system_leader:
            for host in cluster.nodes:
                del host.up.replicas.groups[SYSTEM_GROUP].stepper.receive
                del host.up.replicas.groups[SYSTEM_GROUP].replica.receive_idle_heartbeat

    run(scenario, size=6, placement=THREE)


def has_quorums(cluster: Cluster) -> bool:
    """Return whether a majority of every group's voters runs and has the group's state."""
    running = {host.id for host in cluster.nodes if host.serves}
    return all(2 * len(voters & running) > len(voters) for voters in cluster.watch.membership.needed_voters)


def test_a_flapping_node_gets_no_replica_while_another_node_is_repaired() -> None:
    async def scenario(cluster: Cluster) -> None:
        await sharded(cluster, KEYS)
        flapping, dead = outsiders(cluster, FIRST_GROUP)[0], cluster.voters(FIRST_GROUP)[0]
        groups_of = cluster.watch.membership.groups_of
        flapping.kill()
        await must(cluster, "the node's shards are repaired", lambda: not groups_of(flapping.id))
        dead.kill()
        async with Load(cluster, callers=1) as load:
            while groups_of(dead.id):
                assert cluster.now < 60.0
                flapping.start()
                await cluster.sleep(2.0)
                flapping.kill()
                await cluster.sleep(4.0)
                assert not set(groups_of(flapping.id)) - {SYSTEM_GROUP}
                assert has_quorums(cluster)
        assert {each.outcome for each in load.history.operations()} == {Outcome.OK}
        await load.check()

    run(scenario, size=7, placement=IMPATIENT)


def test_a_full_node_gets_no_replica_and_the_repair_continues_once_it_has_space() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster)
        (full,), voters = outsiders(cluster, FIRST_GROUP), cluster.voters(FIRST_GROUP)
        dead = next(host for host in voters if host is not cluster.must_lead)
        full.disk.fill(1 << 20)
        async with Load(cluster, callers=1) as load:
            dead.kill()
            await cluster.sleep(DEAD_AFTER_S + 3.0)
            with pytest.raises(ChangeRejected, match="space"):
                await client.move_replica(FIRST_GROUP, dead.name, full.name, wait=False)
            assert "space" in (await client.nodes()).shards[FIRST_GROUP].blocked
            assert cluster.voters(FIRST_GROUP) == voters
            full.disk.fill(PLENTY)
            await must(cluster, "the shard is repaired", partial(has_live_voters, cluster))
        assert {each.outcome for each in load.history.operations()} == {Outcome.OK}
        await load.check()

    run(scenario, size=4, placement=IMPATIENT)


@pytest.mark.parametrize("mishap", ["fills up", "dies"])
def test_a_target_that_fails_during_the_copy_does_not_become_a_voter(mishap: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, paused=True)
        (target,), voters = outsiders(cluster, FIRST_GROUP), cluster.voters(FIRST_GROUP)
        target.disk.slowness["snapshot"] = 2000.0
        await client.move_replica(FIRST_GROUP, voters[0].name, target.name, wait=False)
        await must(cluster, "the copy begins", lambda: FIRST_GROUP in target.up.replicas.groups)
        target.kill() if mishap == "dies" else target.disk.fill(0)
        await cluster.sleep(8.0)
        assert cluster.voters(FIRST_GROUP) == voters
        voters[1].kill()
        await client.put("key", "needs the vote of the source")

    run(scenario, size=4, placement=THREE)


@pytest.mark.deep
@pytest.mark.parametrize("size", [3, 5])
def test_a_cluster_from_before_the_node_directory_moves_nothing_until_its_factor_is_changed(size: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client(timeout=10)
        await client.put("key", "value")
        for host in cluster.nodes:
            host.kill()
        old_data.close()
        for host in cluster.nodes:
            host.start()

        await sharded(cluster, ["m"])
        await cluster.sleep(DEAD_AFTER_S + 1.0)
        assert set(epochs(cluster).values()) == {1}
        assert (await settled(cluster, client)).replication_factor == size
        await client.configure_placement(replicas=3, allow_lower=True, wait=False)
        await settled(cluster, client)
        assert [len(cluster.voters(number)) for number in cluster.watch.groups] == [size, 3, 3]

    with ExitStack() as old_data:
        old_data.enter_context(at_first_level())
        run(scenario, size=size, placement=replace(IMPATIENT, stable_after_ms=0))
