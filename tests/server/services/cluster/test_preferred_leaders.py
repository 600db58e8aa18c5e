"""Leaders move to the preferred zones, return there after an outage, and otherwise say why they are elsewhere."""

import asyncio

import pytest

from ostraka.errors import ChangeIncomplete, InvalidRequest
from ostraka_server.base.config import Placement
from ostraka_server.routing.gateway.routing import SYSTEM_GROUP
from ostraka_server.services.cluster import leader_balancer
from tests.simulation.stack.helpers.leaders import assert_no_election, leaders
from tests.simulation.stack.helpers.placement import move, outsiders, sharded
from tests.simulation.stack.scenarios import recovery
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.sites import Distance

pytestmark = pytest.mark.simulation

STABLE_S = 6.0
COOLDOWN_S = 5.0
QUICK = Placement(stable_after_ms=int(1000 * STABLE_S))


@pytest.fixture
def short_cooldown(monkeypatch):
    monkeypatch.setattr(leader_balancer, "COOLDOWN_S", COOLDOWN_S)


async def prefer(client, *hosts):
    return await client.prefer_leaders([host.config.zone for host in hosts], wait_timeout=8.0)


async def led_by(cluster, host, within_s):
    await cluster.until(lambda: set(leaders(cluster)) == {host}, within_s)


async def reason(client):
    return (await client.nodes()).shards[1].leader_elsewhere


@pytest.mark.deep
@pytest.mark.parametrize("keys", ["", "bcd"], ids=["one shard", "four shards"])
def test_leaders_follow_each_change_of_the_preference_between_regions(keys):
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, keys)
        system = cluster.leader_of(SYSTEM_GROUP)
        for host in 2 * cluster.followers:
            change = await prefer(client, host)
            assert change.changed and not change.warnings
            assert set(leaders(cluster)) == {host}

        assert not (await prefer(client, host)).changed
        assert await reason(client) == ""
        assert cluster.leader_of(SYSTEM_GROUP) is system
        await assert_no_election(cluster, 3.0)

    run(scenario, zones=3, distance=Distance(0.12))


@pytest.mark.deep
def test_a_transfer_between_regions_delays_steady_writes_by_a_few_round_trips():
    async def scenario(cluster: Cluster) -> None:
        operator = await sharded(cluster)
        preferred = cluster.followers[0]
        durations = []

        async def write(client):
            await client.put("key", "opens the session")
            while (began := cluster.now) < end:
                await client.put("key", "value")
                durations.append(cluster.now - began)

        end = cluster.now + 6.0
        writers = asyncio.gather(*(write(cluster.client(near=host)) for host in cluster.nodes))
        await cluster.sleep(2.0)
        await prefer(operator, preferred)
        assert cluster.now < end
        await writers
        assert cluster.leader is preferred
        assert max(durations) < 10 * 0.12

    run(scenario, zones=3, distance=Distance(0.12))


@pytest.mark.deep
def test_new_shards_are_balanced_within_the_zone_until_the_preference_is_cleared():
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster)
        await client.prefer_leaders("zone1", wait_timeout=5.0)
        for key in "bcd":
            await client.split(key)
        await cluster.until(lambda: [leaders(cluster).count(host) for host in cluster.nodes] == [2, 0, 2], 5.0)
        await assert_no_election(cluster, 3.0)

        await client.prefer_leaders([])
        await cluster.until(lambda: set(leaders(cluster)) == set(cluster.nodes), 5.0)
        await cluster.sleep(2.0)
        events = str(await client.events())
        assert "Request to prefer leaders in zone1." in events
        assert "Request to prefer no zone for leaders." in events

    run(scenario, zones=2)


@pytest.mark.deep
def test_a_recent_transfer_to_the_first_zone_does_not_delay_the_fallback_to_the_second():
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, "bcd")
        first, second, third = cluster.nodes
        await prefer(client, third)
        await prefer(client, first, second)

        first.kill()
        await cluster.until(lambda: third in leaders(cluster), 2.0)
        await led_by(cluster, second, 4.0)

    run(scenario, zones=3)


@pytest.mark.deep
def test_leaders_use_the_second_zone_during_an_outage_and_then_return(short_cooldown):
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, "bcd")
        first, second, _ = cluster.nodes
        await prefer(client, first, second)
        await cluster.sleep(COOLDOWN_S)
        first.kill()
        await led_by(cluster, second, 4.0)
        (warning,) = (await prefer(client, first, second)).warnings
        assert warning.endswith("cannot be led from zone zone1 for now, because node n1 is unreachable")
        assert await reason(client) == "node n1 is unreachable"

        first.start()
        await assert_no_election(cluster, 3.0)
        with pytest.raises(ChangeIncomplete, match="n1 was unreachable recently"):
            await client.prefer_leaders(["zone1", "zone2"], wait_timeout=1.0)
        await led_by(cluster, first, STABLE_S)

    run(scenario, zones=3, placement=QUICK)


@pytest.mark.deep
def test_leaders_do_not_return_over_a_link_that_keeps_failing_briefly(short_cooldown):
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster)
        preferred = cluster.must_lead
        await prefer(client, preferred)
        cluster.cut_off([preferred], 5.0)
        await cluster.sleep(7.0)
        for _ in range(4):
            cluster.cut_off([preferred], 2.0)
            await assert_no_election(cluster, 6.0)
        await led_by(cluster, preferred, STABLE_S)

    run(scenario, zones=3, placement=QUICK)


@pytest.mark.scaled
@pytest.mark.parametrize("keys", ["", "b"], ids=["one shard", "two shards"])
def test_a_manual_transfer_overrides_the_preference_for_the_cooldown(short_cooldown, keys):
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, keys)
        first, second, third = cluster.nodes
        await prefer(client, first, second)
        for shard in cluster.group_numbers[1:]:
            await client.transfer_leader(shard, third.name)
        await assert_no_election(cluster, COOLDOWN_S - 1)
        assert "an operator transferred" in await reason(client)
        await led_by(cluster, first, 5.0)

    run(scenario, zones=3)


@pytest.mark.scaled
@pytest.mark.parametrize("obstacle", ["is drained", "is full", "too slow"])
def test_the_state_of_a_node_overrides_the_preference(obstacle):
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster)
        first = cluster.must_lead
        second = cluster.followers[1]
        await prefer(client, first, second)

        if obstacle == "is drained":
            await client.drain_node(first.name)
        elif obstacle == "is full":
            first.fill_disk()
        else:
            first.seem_too_slow_to_lead()
        await led_by(cluster, second, 6.0)
        await cluster.sleep(2.0)  # The system group may follow.
        await assert_no_election(cluster, 3.0)
        assert obstacle in await reason(client)

    run(scenario, zones=3)


@pytest.mark.deep
def test_a_preference_waits_for_the_end_of_a_pause_and_survives_a_restart():
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster, paused=True)
        preferred = cluster.followers[0]
        (warning,) = (await prefer(client, preferred)).warnings
        assert "placement is paused" in warning
        await assert_no_election(cluster, 3.0)

        for host in cluster.nodes:
            host.kill(power_loss=True)
        for host in cluster.nodes:
            host.start()
        await client.configure_placement(paused=False)
        assert (await client.nodes()).leader_zones == [preferred.config.zone]
        await led_by(cluster, preferred, 2 * STABLE_S)

    run(scenario, zones=3, placement=QUICK)


@pytest.mark.deep
@pytest.mark.usefixtures("short_cooldown")  # The first leader may have to transfer the shard to `second` again.
def test_a_zone_without_a_replica_or_without_a_node_is_skipped():
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster)
        (first,) = outsiders(cluster, 1)
        second, other = cluster.followers
        (warning,) = (await prefer(client, first, second)).warnings
        assert f"no replica is in zone {first.config.zone}" in warning
        assert cluster.leader is second

        await move(cluster, client, 1, other, first)
        await led_by(cluster, first, 5.0)

        change = await client.remove_nodes(first.name, wait_timeout=20.0)
        assert any("has no active node" in warning for warning in change.warnings)
        assert not (await prefer(client, first, second)).changed
        assert cluster.leader is second
        assert "has no active node" in await reason(client)

    run(scenario, size=4, zones=4, placement=Placement(replicas=3))


@pytest.mark.deep
def test_a_recovery_keeps_the_preference_although_its_zone_is_lost():
    async def scenario(cluster: Cluster) -> None:
        client = cluster.client(timeout=20)
        lost = cluster.nodes[:2]
        await prefer(client, lost[0])
        await cluster.until_caught_up()

        recovery.lose(cluster, *lost)
        await recovery.recover(cluster, lost)
        await client.put("key", "value")
        assert "zone1 has no active node" in await reason(client)

    recovery.run(scenario, zones=3)


@pytest.mark.deep
def test_an_invalid_request_or_a_dry_run_changes_nothing():
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster)
        for zones in ("zone4", "", "Zone1", "zone1,zone2", ["zone1", "x" * 20_000]):
            with pytest.raises(InvalidRequest, match="use one of zone1, zone2, zone3"):
                await client.prefer_leaders(zones)
        with pytest.raises(InvalidRequest, match="more than once"):
            await client.prefer_leaders(["zone1", "zone1"])
        for zones in (None, {"zone1", "zone2"}, b"zone1", [1]):
            with pytest.raises(TypeError):
                await client.prefer_leaders(zones)

        assert not (await client.prefer_leaders("zone1", dry_run=True)).changed
        assert not cluster.watch.membership.directory.leader_zones

    run(scenario, zones=3)


@pytest.mark.deep
def test_a_wait_ends_if_another_request_changes_the_preference():
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster)
        change = await client.prefer_leaders("zone1", wait=False)
        await client.prefer_leaders("zone2")
        with pytest.raises(ChangeIncomplete, match="changed by another request"):
            await client.wait_for_change(change)

    run(scenario, zones=3)
