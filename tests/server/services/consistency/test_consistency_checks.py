"""Stored rows that differ are detected, and a replica is repaired exactly when a majority contradicts it."""

import asyncio

import pytest

from ostraka._protocol import row_hash
from ostraka.backup._replica_checks import check_shards, hash_shard, hash_shards
from ostraka.backup.create import create_stale_backup
from ostraka.errors import NoSuchNode, NoSuchShard
from ostraka.v1.check_pb2 import ComparedReplica
from ostraka_server.base.config import Check, History
from ostraka_server.base.values import Row
from ostraka_server.replica.shard.checkpoint import compaction
from ostraka_server.services.consistency import checker, comparison, hashing, repair
from ostraka_server.services.status import reporter
from tests.simulation.stack.helpers.backups import directly, values_of_cuts
from tests.simulation.stack.helpers.consistency_checks import (
    ALERT_ONLY,
    KEYS,
    check,
    corrupt,
    findings,
    flushed,
    run,
    state,
    tamper,
)
from tests.simulation.stack.simulator.cluster import Cluster
from tests.simulation.stack.simulator.host import Host

pytestmark = pytest.mark.simulation

RANGE_KEYS = 10
RECHECK_S = 1.0

CORRUPTIONS = {
    "changed": (KEYS[25], lambda row: row._replace(value=b"wrong")),
    "removed": (KEYS[25], lambda row: None),
    "added": (b"zzz", lambda row: Row(b"zzz", b"wrong", 2, 2, 1, 0)),
}


@pytest.fixture(autouse=True)
def small_and_quick(monkeypatch):
    monkeypatch.setattr(comparison, "RANGE_KEYS", RANGE_KEYS)
    monkeypatch.setattr(checker, "RECHECK_INTERVAL_S", RECHECK_S)
    monkeypatch.setattr(checker, "PROGRESS_INTERVAL_S", 0.5)
    monkeypatch.setattr(reporter, "COMPARE_INTERVAL_S", 2.0)


def repairs(cluster: Cluster, group: int = 1) -> dict[str, int]:
    return {host.name: state(host, group).repairs for host in cluster.alive if state(host, group).repairs}


async def until_repaired(cluster: Cluster, host: Host, group: int = 1) -> None:
    await cluster.until(lambda: state(host, group).repairs == 1, 15.0)
    hosts = [each for each in cluster.alive if group in each.up.replicas.groups]
    await cluster.until(lambda: not any(state(each, group).all_mismatches for each in hosts), 10.0)
    assert findings(await check(cluster, group)) == {}


async def restart(cluster: Cluster, *hosts: Host) -> None:
    for host in hosts:
        host.kill()
    for host in hosts:
        host.start()
    await cluster.until(lambda: all(cluster.serving) and cluster.leader is not None, 10.0)


def start_writes(cluster: Cluster, *, pause_s: float = 0.02) -> asyncio.Task[None]:
    """Overwrite, lease and delete the first keys, until cancelled."""

    async def write(client) -> None:
        while True:
            for key in KEYS[:12]:
                await client.put(key, b"leased", ttl=60, timeout=30.0)
                await client.delete(key, timeout=30.0)
                await client.put(key, b"value", timeout=30.0)
                await cluster.sleep(pause_s)

    return asyncio.create_task(write(cluster.client()))


@pytest.mark.deep
def test_the_hashes_of_all_shards_add_up_to_the_hash_of_the_rows_that_a_client_reads(monkeypatch):
    monkeypatch.setattr(hashing, "KEYS_MAX", 7)

    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        await client.split(KEYS[15])
        await client.put("leased", "value", ttl=600)
        (lease,) = await client.leases()
        rows = [row async for row in client.range()]
        fields = [
            (r.key, r.value, r.create_revision, r.mod_revision, r.version, lease.lease * (r.key == b"leased"))
            for r in rows
        ]
        for host in cluster.nodes:  # Some of them have no replica of a shard.
            hashes = await hash_shards(cluster.client_through(host))
            assert [each.keys for each in hashes] == [15, 26]
            assert row_hash.combine(*(each.row_hash for each in hashes)) == row_hash.hash_rows(fields)
        await client.delete(KEYS[0])
        for host in cluster.voters(1):
            assert await hash_shard(client, 1, node=host.name, revision=hashes[0].revision) == hashes[0]
        with pytest.raises(NoSuchShard):
            await hash_shard(client, 99)
        with pytest.raises(NoSuchNode):
            await hash_shard(client, 1, node="unknown")

    run(scenario, size=4)


@pytest.mark.deep
def test_a_hash_by_checksums_covers_stored_unflushed_and_old_rows():
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client()
        revision = (await client.put(KEYS[3], "unflushed")).revision
        fields = [(r.key, r.value, r.create_revision, r.mod_revision, r.version, 0) async for r in client.range()]
        expected = row_hash.hash_by_checksums(fields)

        async def assert_hash() -> None:
            for host in cluster.voters(1):
                found = await hash_shard(client, 1, node=host.name, revision=revision, by_checksums=True)
                assert found.row_hash == expected != row_hash.hash_rows(fields)

        await assert_hash()
        await client.put(KEYS[4], "later")
        await client.delete(KEYS[10], end=KEYS[20])
        await assert_hash()
        await flushed(cluster)
        await assert_hash()

    run(scenario)


@pytest.mark.deep
def test_a_check_that_reads_values_finds_one_that_does_not_match_its_checksum():
    async def scenario(cluster: Cluster) -> None:
        host = cluster.voters(1)[0]
        hosted = host.up.replicas.hosted[1]
        cluster.watch.store_struck(host.label, 1)
        hosted.store._writer.execute("UPDATE version SET value = x'00' WHERE key = ?", (KEYS[25],))

        assert findings(await check(cluster, read_values=False)) == {}
        assert hosted.group.stats.damaged_stores == 0
        await check_shards(cluster.client(), 1)
        assert hosted.group.stats.damaged_stores == 1

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("is_leader", [False, True], ids=["follower", "leader"])
@pytest.mark.parametrize("corruption", CORRUPTIONS)
def test_the_periodic_comparison_finds_and_repairs_a_row_without_failing_a_write(corruption, is_leader):
    async def scenario(cluster: Cluster) -> None:
        diverged = cluster.must_lead if is_leader else cluster.followers[0]
        key, change = CORRUPTIONS[corruption]
        correct, promised = diverged.up.group.machine.get(key), diverged.up.group.replica.ballot
        tamper(cluster, diverged, key, change)
        writes = start_writes(cluster, pause_s=0.2)
        await until_repaired(cluster, diverged)
        assert diverged.up.replicas.hosted[1].store.get(key) == correct
        assert repairs(cluster) == {diverged.name: 1} and cluster.must_lead is not diverged
        assert diverged.up.group.replica.ballot >= promised and not writes.done()
        writes.cancel()

    run(scenario, Check(interval_ms=2000))


@pytest.mark.deep
def test_a_check_names_the_replica_and_the_range_even_in_the_system_group():
    async def scenario(cluster: Cluster) -> None:
        diverged = cluster.followers[0]
        await flushed(cluster, 0)
        tamper(cluster, diverged, *CORRUPTIONS["added"], group=0)
        corrupt(cluster, diverged)
        system, shard = await check_shards(cluster.client())
        assert findings(system) == findings(shard) == {diverged.name: "DIVERGED"}
        assert (shard.ranges, shard.keys) == ({diverged.name: (KEYS[20], KEYS[30])}, len(KEYS))
        await until_repaired(cluster, diverged, 0)
        await until_repaired(cluster, diverged, 1)

    run(scenario)


@pytest.mark.deep
def test_a_leader_whose_digest_is_outvoted_hands_over_and_is_repaired():
    async def scenario(cluster: Cluster) -> None:
        diverged = cluster.must_lead
        cluster.watch.expects_divergence, cluster.watch._check_state = True, lambda group, machine: None
        diverged.corrupt_digest()
        await until_repaired(cluster, diverged)
        await cluster.until_caught_up()
        assert cluster.must_lead is not diverged

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize(
    ("second_key", "finding"), [(KEYS[25], "NO_MAJORITY"), (KEYS[5], "DIVERGED")], ids=["one range", "two ranges"]
)
def test_two_different_corruptions_only_alert(second_key, finding):
    async def scenario(cluster: Cluster) -> None:
        first, second = cluster.must_lead, cluster.followers[0]
        corrupt(cluster, first)
        corrupt(cluster, second, second_key, b"also wrong")
        found = findings(await check(cluster))
        assert (found[first.name], found[second.name]) == (finding, finding)
        await cluster.sleep(6 * RECHECK_S)
        assert all({first.name, second.name} <= state(host).all_mismatches.keys() for host in cluster.nodes)

    assert not run(scenario).counts["snapshot installed"]


@pytest.mark.deep
def test_a_repair_first_looks_for_other_corruptions_that_it_would_copy():
    async def scenario(cluster: Cluster) -> None:
        leader, diverged = cluster.must_lead, cluster.followers[0]
        corrupt(cluster, diverged, KEYS[5])
        corrupt(cluster, leader, KEYS[35])
        state(diverged).rows.hints[diverged.name] = b"", KEYS[10]
        await cluster.until(lambda: state(diverged).outvoted == {diverged.name, leader.name}, 5.0)
        await cluster.sleep(4 * RECHECK_S)

    assert not run(scenario).counts["snapshot installed"]


@pytest.mark.deep
def test_a_repair_waits_for_a_voter_that_is_down():
    async def scenario(cluster: Cluster) -> None:
        diverged, down = cluster.followers
        corrupt(cluster, diverged)
        await check_shards(cluster.client_through(diverged), 1)
        down.kill()
        await cluster.sleep(8.0)
        assert state(diverged).is_outvoted and diverged.up.group.has_state and not repairs(cluster)
        down.start()
        await cluster.until_serves(down)
        await cluster.until(lambda: state(diverged).repairs == 1, 60.0)

    run(scenario)


@pytest.mark.deep
def test_a_replica_is_repaired_at_most_once_a_day_even_if_it_restarts(monkeypatch):
    async def scenario(cluster: Cluster) -> None:
        diverged = cluster.followers[0]
        corrupt(cluster, diverged)
        await check(cluster)
        await until_repaired(cluster, diverged)
        await restart(cluster, diverged)
        await flushed(cluster)
        corrupt(cluster, diverged)
        await check(cluster)
        await cluster.sleep(4 * RECHECK_S)
        replica = (await check(cluster)).replicas[diverged.name]
        assert (replica.finding, replica.repair) == (ComparedReplica.DIVERGED, ComparedReplica.TOO_SOON)
        monkeypatch.setattr(repair, "REPAIR_INTERVAL_MS", 1000)
        await until_repaired(cluster, diverged)

    run(scenario)


@pytest.mark.deep
def test_without_repair_a_finding_survives_restarts_until_the_row_is_written_again():
    async def scenario(cluster: Cluster) -> None:
        diverged = cluster.followers[0]
        corrupt(cluster, diverged)
        await cluster.sleep(2.0)
        assert (await check(cluster)).replicas[diverged.name].repair == ComparedReplica.TURNED_OFF
        await cluster.sleep(4 * RECHECK_S)
        await restart(cluster, *cluster.nodes)
        assert [state(host).outvoted for host in cluster.nodes] == [{diverged.name}] * 3
        await cluster.client().put(KEYS[25], b"new")
        await cluster.until(lambda: not any(state(host).all_mismatches for host in cluster.nodes), 10.0)

    assert not run(scenario, ALERT_ONLY).counts["snapshot installed"]


@pytest.mark.deep
def test_a_replica_that_has_diverged_neither_leads_nor_sends_a_snapshot_for_a_move():
    async def scenario(cluster: Cluster) -> None:
        client, diverged = cluster.client(), cluster.must_lead
        (spare,) = set(cluster.nodes) - set(cluster.voters(1))
        corrupt(cluster, diverged)
        await check(cluster)
        await cluster.until(lambda: cluster.leader not in (None, diverged), 5.0)
        source, leader_replica = diverged.up.replicas.hosted[1].source, cluster.must_lead.up.group.replica
        source.offer(leader_replica.id, leader_replica.ballot)
        await client.move_replica(1, diverged.name, spare.name)
        assert source.taken == 0
        assert spare.up.group.machine.get(KEYS[25]).value == b"value"

    run(scenario, ALERT_ONLY, size=4)


@pytest.mark.deep
@pytest.mark.parametrize("is_leader", [False, True], ids=["follower", "leader"])
def test_an_outvoted_replica_serves_no_reads_but_its_rows_can_be_saved(tmp_path, is_leader):
    async def values_through(cluster: Cluster, host: Host) -> set[bytes]:
        client = cluster.client_through(host)
        return {kv.value for stale in (False, True) async for kv in client.range(serializable=stale)}

    async def scenario(cluster: Cluster) -> None:
        diverged = cluster.must_lead if is_leader else cluster.followers[0]
        corrupt(cluster, diverged)
        assert await values_through(cluster, diverged) == {b"value", b"wrong"}
        await check(cluster)
        await cluster.until(lambda: state(diverged).is_outvoted and cluster.leader not in (None, diverged), 5.0)
        assert await values_through(cluster, diverged) == {b"value"}

        written = await cluster.client().put(KEYS[0], b"value")
        watch = cluster.client_through(diverged).watch(prefix="key", after=written.revision - 1, ordered=False)
        assert (await anext(aiter(watch))).revision == written.revision
        await create_stale_backup(cluster.client(), [diverged.address], tmp_path / "odd.db", run_blocking=directly)
        assert values_of_cuts(tmp_path / "odd.db")[0][KEYS[25]] == b"wrong"

        await cluster.until(lambda: "mismatches" in diverged.up.node.surroundings.storage.checks(), 5.0)
        await restart(cluster, diverged)
        assert await values_through(cluster, diverged) == {b"value"}
        await cluster.client().put(KEYS[25], b"value")
        await cluster.until(lambda: not diverged.up.group.is_outvoted, 10.0)

    run(scenario, ALERT_ONLY)


@pytest.mark.deep
def test_a_learner_is_repaired_before_it_votes():
    async def scenario(cluster: Cluster) -> None:
        client, leader = cluster.client(), cluster.must_lead
        (learner,) = set(cluster.nodes) - set(cluster.voters(1))
        mover = leader.up.replicas._mover
        obstacle, mover._obstacle = mover._obstacle, lambda *_: "the test"
        await client.move_replica(1, cluster.followers[0].name, learner.name, wait=False)
        await cluster.until(lambda: 1 in learner.up.replicas.groups and learner.up.group.has_own_store, 10.0)
        await flushed(cluster)
        corrupt(cluster, learner)
        replica = (await check(cluster)).replicas[learner.name]
        assert (replica.finding, replica.voter) == (ComparedReplica.DIVERGED, False)
        await cluster.until(lambda: state(learner).is_outvoted, 5.0)
        mover._obstacle = obstacle
        await cluster.until(lambda: learner in cluster.voters(1), 15.0)
        assert learner.up.replicas.hosted[1].store.get(KEYS[25]).value == b"value"

    run(scenario, size=4)


@pytest.mark.deep
def test_a_copy_of_a_replica_that_has_diverged_does_not_become_a_voter(monkeypatch):
    monkeypatch.setattr(checker, "RECHECK_INTERVAL_S", 5.0)

    async def scenario(cluster: Cluster) -> None:
        client, (diverged, sound) = cluster.client(), cluster.followers
        (learner,) = set(cluster.nodes) - set(cluster.voters(1))
        corrupt(cluster, diverged)
        await check_shards(cluster.client_through(cluster.must_lead), 1)
        await cluster.sleep(2.0)
        await client.move_replica(1, sound.name, learner.name, wait=False)
        await cluster.until(lambda: 1 in learner.up.replicas.groups and learner.up.group.has_own_store, 10.0)
        corrupt(cluster, learner)  # This is the state of a snapshot that was taken before the check.
        await cluster.until(lambda: learner.name in state(cluster.must_lead).outvoted, 10.0)
        assert learner not in cluster.voters(1)

    run(scenario, ALERT_ONLY, size=4)


@pytest.mark.deep
def test_a_check_is_incomplete_while_a_voter_is_down():
    async def scenario(cluster: Cluster) -> None:
        down = cluster.followers[0]
        down.kill()
        result = await check(cluster)
        assert findings(result) == {down.name: "UNCHECKED"} and result.keys == len(KEYS)
        assert not result.is_complete and not result.has_diverged

    run(scenario)


@pytest.mark.deep
def test_checks_finish_without_false_alarms_during_writes_compaction_and_splits(monkeypatch):
    monkeypatch.setattr(compaction, "CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(compaction, "NEW_LEADER_GRACE_S", 0.0)

    async def scenario(cluster: Cluster) -> None:
        client, writes = cluster.client(), start_writes(cluster)
        await cluster.until(lambda: cluster.must_lead.up.group.machine.compact_revision > 0, 10.0)
        split = asyncio.ensure_future(client.split(KEYS[6]))
        while not split.done():
            assert not any(each.has_diverged for each in await check_shards(client))
        await split
        results = await check_shards(client)
        assert [each.is_complete and not each.has_diverged for each in results] == [True] * 3
        assert not writes.done()
        writes.cancel()

    run(scenario, history=History(revisions=2))


@pytest.mark.deep
def test_the_periodic_comparison_keeps_its_rate_position_and_time_across_leader_changes_and_restarts():
    settings = Check(interval_ms=15_000, keys_per_s=RANGE_KEYS // 2)

    async def scenario(cluster: Cluster) -> None:
        first, second = cluster.must_lead, cluster.followers[0]
        await cluster.until(lambda: state(first).rows.next_key == KEYS[10], 25.0)
        began = cluster.now
        await cluster.until(lambda: state(second).rows.next_key == KEYS[20], 5.0)
        assert cluster.now - began >= 1.9
        corrupt(cluster, first, KEYS[5])
        await cluster.client().transfer_leader(1, second.name)
        await cluster.until(lambda: all(state(host).rows.compared_at_ms for host in cluster.nodes), 15.0)
        assert not state(second).all_mismatches, "the new leader must continue the comparison instead of restarting it"
        compared_at_ms = state(second).rows.compared_at_ms
        await cluster.sleep(1.5)
        await restart(cluster, *cluster.nodes)
        assert [state(host).rows.compared_at_ms for host in cluster.nodes] == [compared_at_ms] * 3

    run(scenario, settings)


@pytest.mark.deep
def test_the_periodic_comparison_does_not_wake_an_idle_shard():
    async def scenario(cluster: Cluster) -> None:
        await cluster.client().split("m")
        await cluster.sleep(5.0)
        steps, before = [], state(cluster.must_lead).rows.compared_at_ms
        for group in cluster.groups(1):
            group.stepper.step = lambda now, step=group.stepper.step: steps.append(now) or step(now)
        await cluster.until(lambda: state(cluster.must_lead).rows.compared_at_ms > before, 5.0)
        assert steps == []

    run(scenario, Check(interval_ms=2000))
