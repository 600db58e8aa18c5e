"""A copied replica is not a witness, rows are compared before a voter is removed, and discarded rows are kept."""

import asyncio

import pytest

from ostraka_server.base.config import Check, Log, Placement, Store
from ostraka_server.replica.disk.store import MemoryFactory
from ostraka_server.replica.shard import divergence
from ostraka_server.rules.machine.mvcc.stepwise import finish
from ostraka_server.services.consistency import checker, removals
from ostraka_server.services.consistency.hashing import unavailable
from ostraka_server.services.hosting import replicas
from ostraka_server.services.status import reporter
from tests.simulation.stack.helpers.consistency_checks import KEYS, check, corrupt, findings, flushed, state
from tests.simulation.stack.helpers.placement import outsiders
from tests.simulation.stack.scenarios import recovery
from tests.simulation.stack.simulator import cluster as simulated
from tests.simulation.stack.simulator.cluster import Cluster, Scenario
from tests.simulation.stack.simulator.host import Host

pytestmark = [pytest.mark.simulation, pytest.mark.deep]

KEY, RIGHT, WRONG = KEYS[25], b"value", b"wrong"


@pytest.fixture(autouse=True)
def quick_rechecks(monkeypatch):
    monkeypatch.setattr(checker, "RECHECK_INTERVAL_S", 1.0)


@pytest.fixture(autouse=True)
def copies_from_leaders(monkeypatch):
    """Prefer no follower as a source, because these tests corrupt the leader in order to get a wrong copy."""
    monkeypatch.setattr(replicas.HostedGroup, "supports_copies", False)


@pytest.fixture
def kept(monkeypatch) -> list[str]:
    """A live list of the stores that have been kept, such as "n1, group 1"."""
    names: list[str] = []
    set_aside = MemoryFactory.set_aside

    def record(factory: MemoryFactory, suffix: str) -> None:
        names.append(factory.name)
        set_aside(factory, suffix)

    monkeypatch.setattr(MemoryFactory, "set_aside", record)
    return names


def run(scenario: Scenario, *, size: int = 3, replicas: int = 3, repair: bool = True, runner=simulated.run) -> None:
    async def filled(cluster: Cluster) -> None:
        client = cluster.client(timeout=20.0)
        while not (await client.nodes()).settled or cluster.misplaced():
            await cluster.sleep(0.2)
        await asyncio.gather(*(client.put(key, RIGHT) for key in KEYS))
        await flushed(cluster)
        await scenario(cluster)

    runner(
        filled,
        size=size,
        check=Check(interval_ms=0, repair=repair),
        store=Store(flush_interval_ms=200),
        log=Log(segment_bytes=512 << 10, retain_entries=2),
        placement=Placement(replicas=replicas, dead_after_ms=3000),
    )


def value(host: Host, group: int = 1) -> bytes | None:
    hosted = host.up.replicas.hosted.get(group) if host.serves else None
    return hosted.store.get(KEY).value if hosted is not None and hosted.has_own_store else None


def values(cluster: Cluster, group: int = 1) -> list[bytes | None]:
    return [value(host, group) for host in cluster.voters(group)]


def is_copy(host: Host, group: int = 1) -> bool:
    return host.up.replicas.hosted[group].evidence.is_unconfirmed


def waits_for(host: Host) -> str:
    return " ".join(move.waits_for for move in finish(host.up.node.status.nodes()).moves)


async def empty(cluster: Cluster, host: Host) -> None:
    """Delete a node's store, and wait until it has installed a snapshot."""
    await cluster.write_until_truncated(cluster.client(), "other", "value", beyond=1)
    await host.stop()
    host.lose_store(1)
    host.start()
    await cluster.until(lambda: value(host) is not None, 10.0)


@pytest.mark.parametrize("change", ["replace", "remove", "move"])
def test_a_wrong_leader_is_repaired_before_a_correct_voter_leaves(change, kept):
    async def scenario(cluster: Cluster) -> None:
        client, diverged, leaving = cluster.client(), cluster.must_lead, cluster.followers[0]
        corrupt(cluster, diverged)
        if change == "replace":
            await client.replace_node(leaving.name, cluster.join().name, wait_timeout=20.0)
        elif change == "remove":
            await client.remove_nodes([leaving.name], wait_timeout=20.0)
        else:
            await client.move_replica(1, leaving.name, outsiders(cluster, 1)[0].name, wait_timeout=20.0)
        await cluster.until(lambda: values(cluster) == [RIGHT] * 3, 15.0)
        await cluster.until(lambda: not any(map(is_copy, cluster.voters(1))), 5.0)
        assert f"{diverged.name}, group 1" in kept and f"{leaving.name}, group 1" not in kept

    run(scenario, size=3 if change == "replace" else 4)


def test_a_wrong_row_that_a_leader_had_at_its_start_does_not_spread_to_a_replacement():
    async def scenario(cluster: Cluster) -> None:
        client, diverged, leaving = cluster.client(), *cluster.followers
        corrupt(cluster, diverged)
        await diverged.stop()
        diverged.start()
        await cluster.until_caught_up()
        assert value(diverged) == WRONG
        await cluster.sleep(0.5)  # Until the node's next notices, the leader believes that it is still stopping.
        await client.transfer_leader(1, diverged.name)
        await client.replace_node(leaving.name, cluster.join().name, wait_timeout=20.0)
        await cluster.until(lambda: values(cluster) == [RIGHT] * 3, 15.0)

    run(scenario)


def test_a_lower_replication_factor_does_not_leave_only_the_wrong_replica():
    async def scenario(cluster: Cluster) -> None:
        corrupt(cluster, cluster.must_lead)
        await cluster.client().configure_placement(replicas=1, allow_lower=True, wait_timeout=20.0)
        assert values(cluster) == [RIGHT]

    run(scenario)


def test_a_voter_that_returns_no_hash_is_removed_after_a_bounded_wait(monkeypatch, caplog):
    monkeypatch.setattr(removals, "HASH_WAIT_S", 2.0)

    async def fail(*_):
        raise unavailable("the disk has failed")

    async def scenario(cluster: Cluster) -> None:
        leader = cluster.must_lead
        monkeypatch.setattr(leader.up.replicas._mover.guard._comparer._nodes, "_call", fail)
        await cluster.client().configure_placement(replicas=1, allow_lower=True, wait=False)
        await cluster.until(lambda: "a comparison with the rows of node" in waits_for(leader), 2.0)
        await cluster.until(lambda: cluster.voters(1) == [leader], 5.0)

    run(scenario)
    assert "removing a voter whose rows cannot be compared" in caplog.messages


def test_a_dead_node_is_repaired_although_the_survivors_differ_and_its_successor_outvotes_neither():
    async def scenario(cluster: Cluster) -> None:
        diverged, (dead, intact), (new,) = cluster.must_lead, cluster.followers, outsiders(cluster, 1)
        corrupt(cluster, diverged)
        dead.kill()
        await cluster.until(lambda: new in cluster.voters(1), 6.0)
        await cluster.until(lambda: intact.name in state(intact).disputed, 5.0)
        new.kill()
        new.start()
        await cluster.until_serves(new)
        await cluster.sleep(3.0)
        assert findings(await check(cluster)) == dict.fromkeys([diverged.name, intact.name, new.name], "NO_MAJORITY")
        assert (value(diverged), value(new), value(intact)) == (WRONG, WRONG, RIGHT)

    run(scenario, size=4)


def test_the_state_digest_of_a_copy_outvotes_no_replica(monkeypatch):
    monkeypatch.setattr(reporter, "COMPARE_INTERVAL_S", 1.0)
    monkeypatch.setattr(divergence, "MAJORITY_WAIT_S", 0.5)

    async def scenario(cluster: Cluster) -> None:
        diverged, (dead, intact), (new,) = cluster.must_lead, cluster.followers, outsiders(cluster, 1)
        dead.kill()
        corrupt(cluster, diverged)
        watch = cluster.watch  # It must record the applied slots, but not compare their digests.
        watch._check_state = lambda group, machine: watch.groups[group.id].states.setdefault(machine.applied_slot, b"")
        diverged.corrupt_digest()
        await cluster.client().put("other", "value")
        await cluster.until(lambda: new in cluster.voters(1), 10.0)
        await cluster.sleep(4.0)
        assert new.up.group.machine.digest == diverged.up.group.machine.digest != intact.up.group.machine.digest
        assert not state(intact).mismatches[intact.name].is_outvoted

    run(scenario, size=4)


def test_a_dead_node_is_repaired_although_its_successor_had_copied_an_outvoted_replica(monkeypatch):
    async def scenario(cluster: Cluster) -> None:
        diverged, (dead, intact), (new,) = cluster.must_lead, cluster.followers, outsiders(cluster, 1)
        corrupt(cluster, diverged)
        with monkeypatch.context() as patch:
            patch.setattr(checker.Repairer, "_may_rebuild", lambda *_: False)
            await cluster.client().move_replica(1, dead.name, new.name, wait=False)
            await cluster.until(lambda: state(intact).outvoted == {diverged.name, new.name}, 10.0)
            dead.kill()
        await cluster.until(lambda: new in cluster.voters(1), 6.0)
        await cluster.sleep(3.0)
        assert value(intact) == RIGHT and not state(intact).is_outvoted

    run(scenario, size=4)


def test_the_last_correct_replica_is_neither_overwritten_nor_removed_while_it_runs(kept):
    async def scenario(cluster: Cluster) -> None:
        diverged, (emptied, intact), (spare,) = cluster.must_lead, cluster.followers, outsiders(cluster, 1)
        corrupt(cluster, diverged)
        await empty(cluster, emptied)
        await cluster.client().remove_nodes([intact.name], wait=False)
        await cluster.until(lambda: f"node {intact.name} may have the only correct rows" in waits_for(diverged), 10.0)
        await cluster.sleep(5.0)
        assert (value(emptied), value(intact), intact in cluster.voters(1)) == (WRONG, RIGHT, True)
        await intact.stop()
        await cluster.until(lambda: spare in cluster.voters(1), 15.0)

    run(scenario, size=4)
    assert not kept


def test_a_lagging_replica_keeps_its_rows_if_it_is_the_last_witness_besides_its_source(kept):
    async def scenario(cluster: Cluster) -> None:
        diverged, (emptied, lagging) = cluster.must_lead, cluster.followers
        slot = diverged.up.group.machine.applied_slot
        corrupt(cluster, diverged)
        await lagging.stop()
        await cluster.write_until_truncated(cluster.client(), "other", "value", beyond=slot + 2)
        await empty(cluster, emptied)
        await cluster.sleep(2.0)
        assert is_copy(emptied)
        lagging.start()
        await cluster.until(lambda: value(lagging) == WRONG, 10.0)
        assert kept == [f"{lagging.name}, group 1"]

    run(scenario)


def test_a_confirmed_copy_is_a_witness_and_an_intact_store_is_not_kept(kept):
    async def scenario(cluster: Cluster) -> None:
        emptied, diverged = cluster.followers
        await empty(cluster, emptied)
        await cluster.until(lambda: not is_copy(emptied), 3.0)
        await flushed(cluster)
        corrupt(cluster, diverged)
        assert findings(await check(cluster)) == {diverged.name: "DIVERGED"}
        await cluster.until(lambda: value(diverged) == RIGHT, 10.0)
        assert kept == [f"{diverged.name}, group 1"]

    run(scenario)


def test_a_child_shard_inherits_the_mark_of_a_copy_and_the_findings_of_its_parent():
    async def scenario(cluster: Cluster) -> None:
        diverged, (emptied, intact) = cluster.must_lead, cluster.followers
        corrupt(cluster, diverged)
        await empty(cluster, emptied)
        await cluster.until(lambda: state(intact).disputed, 5.0)
        child = (await cluster.client().split(KEYS[10])).shard
        await cluster.until(lambda: value(intact, child) and state(intact, child).disputed, 5.0)
        await cluster.until(lambda: not is_copy(emptied), 30.0)
        assert [is_copy(host, child) for host in (diverged, emptied, intact)] == [False, True, False]
        assert value(intact, child) == RIGHT

    run(scenario)


def test_a_child_shard_is_repaired_without_a_check_if_its_parent_had_a_finding(monkeypatch):
    async def scenario(cluster: Cluster) -> None:
        diverged = cluster.followers[0]
        corrupt(cluster, diverged)
        with monkeypatch.context() as patch:
            patch.setattr(checker.Repairer, "_may_rebuild", lambda *_: False)
            await check(cluster)
            await cluster.until(lambda: all(state(host).outvoted for host in cluster.nodes), 5.0)
            child = (await cluster.client().split(KEYS[10])).shard
        await cluster.until(lambda: values(cluster, child) == [RIGHT] * 3, 15.0)

    run(scenario)


def test_a_recovery_skips_an_outvoted_survivor_and_keeps_its_rows(kept):
    async def scenario(cluster: Cluster) -> None:
        diverged, _, *lost = cluster.nodes
        corrupt(cluster, diverged)
        await check(cluster)
        await cluster.until(lambda: state(diverged).is_outvoted and cluster.leader not in (None, diverged), 5.0)
        await cluster.until_caught_up()
        recovery.lose(cluster, *lost)
        await recovery.recover(cluster, lost)
        await cluster.until(lambda: values(cluster) == [RIGHT] * 2, 30.0)
        assert f"{diverged.name}, group 1" in kept

    run(scenario, size=5, replicas=5, repair=False, runner=recovery.run)
