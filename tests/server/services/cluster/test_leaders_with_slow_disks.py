"""A disk that stays slower than the others costs its node the leadership, and no other slowness of disks does."""

import asyncio

import pytest

from ostraka._protocol.health.verdict import Health, verdict_of
from ostraka_cli.cluster.survey import survey
from ostraka_server.base.config import Placement
from ostraka_server.services.cluster import leader_balancer, slow_node
from ostraka_server.services.hosting.disk_speed import WINDOW_S
from ostraka_server.services.status.overview import Overview
from tests.simulation.stack.helpers.leaders import assert_no_election, avoided, ballots, leaders
from tests.simulation.stack.helpers.placement import outsiders, sharded
from tests.simulation.stack.scenarios import throughput
from tests.simulation.stack.simulator.cluster import run
from tests.simulation.stack.simulator.disk import Stalls

pytestmark = pytest.mark.simulation


async def write(cluster, client, seconds):
    end = cluster.now + seconds
    while cluster.now < end:
        await client.put("a", "value")
        await cluster.sleep(0.3)


async def verdict(cluster):
    return verdict_of(await survey(cluster.client(), lambda: 2.0))


@pytest.mark.scaled
@pytest.mark.parametrize(("sync_s", "size"), [(2.0, 3), (0.15, 3), (2.9, 3), (2.0, 5)])
def test_the_leader_moves_in_time_keeps_its_locks_and_names_the_disk(sync_s, size, caplog):
    async def scenario(cluster):
        client = await sharded(cluster)
        slow = cluster.must_lead
        async with client.lock("nightly", 10):  # The end of the block raises if the lock was lost.
            await write(cluster, client, 3.0)
            slow.disk.sync_s = sync_s
            writing = asyncio.ensure_future(write(cluster, client, 20.0))
            await cluster.until(lambda: cluster.leader not in (None, slow), 15.0)
            await writing

        began = cluster.now
        await client.put("a", "fast")
        assert cluster.now - began < 0.1

        named = f"The disk of {slow.name} is slow"
        found = await verdict(cluster)
        assert found.health is Health.DEGRADED and named in str(found)
        host = cluster.must_lead
        page = await host.process.start(Overview(host.up.node.status, host.up.node.rpcs, host.process.clock).document())
        assert named in str(page["problems"])
        assert str(await client.events()).count(named) == 1
        assert f"the disk of node {slow.name} is slow" in await avoided(client)
        slow.disk.sync_s = 0.0

    run(scenario, size=size)
    assert "check its disk" in caplog.text and "CPU" not in caplog.text


@pytest.mark.deep
@pytest.mark.parametrize("attraction", ["counts", "preference"])
def test_leaders_return_only_after_the_recovery_which_needs_no_traffic(attraction, monkeypatch):
    monkeypatch.setattr(slow_node, "SLOW_S", 3.0)
    monkeypatch.setattr(leader_balancer, "COOLDOWN_S", 3.0)

    async def scenario(cluster):
        client = await sharded(cluster, "bcd")
        await cluster.sleep(5.0)
        slow = cluster.must_lead
        if attraction == "preference":
            await client.prefer_leaders(slow.config.zone)
        slow.disk.sync_s = 0.2
        await write(cluster, client, 15.0)
        assert slow not in leaders(cluster)
        await asyncio.gather(write(cluster, client, 40.0), assert_no_election(cluster, 40.0))

        slow.disk.sync_s = 0.0
        await cluster.until(lambda: slow in leaders(cluster), WINDOW_S + 15.0)
        if attraction == "preference":  # The other shards follow, and each has no leader during its transfer.
            await cluster.until(lambda: set(leaders(cluster)) == {slow}, 10.0)
        assert (await verdict(cluster)).health is Health.HEALTHY
        assert f"the disk of {slow.name} was slow" in str(await client.events())

    run(scenario, zones=3)


@pytest.mark.deep
@pytest.mark.parametrize(
    "case", ["all disks", "all stall", "one sync", "a follower", "a node is down", "a link is down"]
)
def test_the_leader_stays_if_another_one_would_not_help(case):
    async def scenario(cluster):
        client = await sharded(cluster)
        leader = cluster.must_lead
        one, other = cluster.followers
        ballot = leader.up.group.replica.ballot
        if case == "a node is down":
            one.kill()
        elif case == "a link is down":
            cluster.wires.isolate([one.number], [other.number], 40.0)
        await client.put("a", "the first write also registers a session")
        await cluster.sleep(3.0)

        for host in {"all disks": cluster.nodes, "a follower": [one]}.get(case, [leader]):
            host.disk.sync_s = 2.0
        if case == "all stall":
            leader.disk.restore_speed()
            for host in cluster.nodes:
                host.disk.stalls = Stalls(2.5, 4.0, cluster.random.uniform(0, 4))
        await client.put("a", "slow")
        if case == "one sync":
            leader.disk.sync_s = 0.0
        await write(cluster, client, 25.0)

        for host in cluster.nodes:
            host.disk.restore_speed()
        await cluster.sleep(5.0)
        assert cluster.must_lead.up.group.replica.ballot == ballot
        if case in ("all disks", "all stall", "one sync"):
            assert "is slow" not in str(await client.events())

    run(scenario)


@pytest.mark.deep
@pytest.mark.parametrize("stalls", [Stalls(2.5, 4.0), Stalls(0.6, 1.0)])
def test_a_disk_that_stalls_often_loses_its_leader_and_stays_reported(stalls):
    async def scenario(cluster):
        client = await sharded(cluster)
        slow = cluster.must_lead
        slow.disk.stalls = stalls._replace(first_at=cluster.now)
        await write(cluster, client, 15.0)
        assert cluster.leader not in (None, slow)

        for _ in range(10):
            await write(cluster, client, 2.0)
            assert f"The disk of {slow.name} is slow" in str((await verdict(cluster)).problems)
        slow.disk.restore_speed()

    run(scenario)


@pytest.mark.deep
def test_a_disk_that_stalls_rarely_keeps_its_leader_and_is_a_warning():
    async def scenario(cluster):
        client = await sharded(cluster)
        slow = cluster.must_lead
        slow.disk.stalls = Stalls(2.5, 10.0, cluster.now)
        await asyncio.gather(write(cluster, client, 30.0), assert_no_election(cluster, 30.0))
        assert f"A sync on {slow.name} has recently taken" in str((await verdict(cluster)).warnings)
        slow.disk.restore_speed()

    run(scenario)


@pytest.mark.deep
def test_a_follower_that_pauses_briefly_does_not_keep_the_leader_on_a_slow_disk():
    async def scenario(cluster):
        client = await sharded(cluster)
        slow, (pausing, _) = cluster.must_lead, cluster.followers
        pausing.disk.stalls = Stalls(0.7, 5.0)
        await write(cluster, client, 13.0)
        slow.disk.sync_s = 0.45
        await write(cluster, client, 15.0)
        assert cluster.leader not in (None, slow)
        for host in cluster.nodes:
            host.disk.restore_speed()

    run(scenario)


@pytest.mark.deep
def test_no_shard_is_moved_to_a_preferred_zone_while_the_transfer_would_pause_it_for_seconds():
    async def scenario(cluster):
        client = await sharded(cluster)
        await client.prefer_leaders(cluster.must_lead.config.zone)
        for host in cluster.nodes:
            host.disk.sync_s = 2.0
        writing = asyncio.ensure_future(write(cluster, cluster.client(timeout=30), 50.0))
        await cluster.sleep(15.0)
        await client.prefer_leaders(cluster.followers[0].config.zone, wait=False, timeout=20)
        await assert_no_election(cluster, 20.0)
        await writing
        for host in cluster.nodes:
            host.disk.restore_speed()

    run(scenario, zones=3, placement=Placement(stable_after_ms=2000))


@pytest.mark.deep
def test_slow_syncs_of_a_starved_process_move_its_leaders_without_blaming_its_disk(caplog, monkeypatch):
    monkeypatch.setattr("ostraka_server.services.status.stalls.STARVED_S", 0.0)

    async def scenario(cluster):
        client = await sharded(cluster)
        starved = cluster.must_lead
        starved.disk.sync_s = 0.3
        await write(cluster, client, 15.0)
        assert cluster.leader not in (None, starved)
        assert "enough CPU" in await avoided(client)
        starved.disk.restore_speed()

    run(scenario)
    assert "enough CPU" in caplog.text and "check its disk" not in caplog.text


@pytest.mark.deep
def test_no_back_off_keeps_the_leader_on_a_slow_disk_when_the_disks_take_turns():
    async def scenario(cluster):
        client = await sharded(cluster)
        for _ in range(4):
            slow = cluster.must_lead
            slow.disk.sync_s = 0.3
            await write(cluster, client, WINDOW_S + 5.0)
            assert cluster.leader not in (None, slow)
            slow.disk.restore_speed()

    run(scenario)


@pytest.mark.deep
def test_slow_disks_that_do_not_vote_in_a_shard_do_not_keep_its_leader_on_a_slow_disk():
    async def scenario(cluster):
        client = await sharded(cluster)
        slow = [cluster.must_lead, *outsiders(cluster, 1)]
        for host in slow:
            host.disk.sync_s = 0.3
        await client.configure_placement(paused=True, wait=False)  # Every node syncs this write of the system group.
        await write(cluster, client, 15.0)
        assert cluster.leader not in (None, *slow)
        for host in slow:
            host.disk.restore_speed()

    run(scenario, size=5, placement=Placement(replicas=3))


@pytest.mark.deep
def test_a_slow_follower_that_is_always_behind_does_not_keep_the_leader_out_of_its_zone():
    async def scenario(cluster):
        client = await sharded(cluster)
        slow, preferred = cluster.followers
        slow.disk.sync_s = 2.0
        writing = asyncio.ensure_future(write(cluster, client, 20.0))
        await cluster.sleep(10.0)

        await client.prefer_leaders(preferred.config.zone, wait=False)
        await cluster.until(lambda: cluster.leader is preferred, 3.0)
        await writing
        slow.disk.restore_speed()

    run(scenario, zones=3, placement=Placement(stable_after_ms=2000))


@pytest.mark.deep
def test_a_load_that_saturates_all_disks_moves_no_leader(monkeypatch):
    monkeypatch.setattr(throughput, "DISK_BYTES_PER_S", 100_000)

    async def scenario(cluster):
        client = await sharded(cluster)
        before = ballots(cluster)
        for host in cluster.nodes:
            host.disk.transfer_s = throughput.meter(host)

        async def saturate(key):
            for _ in range(30):
                await client.put(key, bytes(10_000))

        await asyncio.gather(*map(saturate, "abcdefgh"))
        assert cluster.must_lead.up.replicas.disk.speed.mean_s > 0.1
        assert ballots(cluster) == before

    run(scenario)
