"""A node that is stopping receives no leadership, and gives its own ones to the best successor."""

import asyncio
from types import SimpleNamespace

import pytest

from ostraka.errors import DeadlineExceeded
from ostraka_server.base.config import Placement
from ostraka_server.services.consistency.repair import Repairer
from tests.simulation.stack.helpers.placement import outsiders, request_voters, sharded
from tests.simulation.stack.simulator.cluster import Cluster, run
from tests.simulation.stack.simulator.sites import Distance

pytestmark = pytest.mark.simulation

WATCHED_S = 4.0
"""Shorter than the time for which a stopping node waits for its requests."""


async def begin_slow_stop(cluster, host):
    """Stop a node as if a request were still in flight."""
    host.up.gateway._idle = SimpleNamespace(wait=asyncio.Event().wait, set=lambda: None, clear=lambda: None)
    host.up.node.stop()
    await cluster.sleep(0.1)


def elections(host):
    return sum(group.replica.elections for group in host.up.replicas.groups.values())


async def balance(cluster, client, leader, stopping):
    for key in "bc":
        await client.split(key)


async def prefer(cluster, client, leader, stopping):
    await client.prefer_leaders(stopping.config.zone, wait=False)


async def drain(cluster, client, leader, stopping):
    await client.drain_node(leader.name, wait=False)


async def fill_disk(cluster, client, leader, stopping):
    leader.fill_disk()


async def slow_down(cluster, client, leader, stopping):
    for host in cluster.nodes:
        if host is not stopping:
            host.seem_too_slow_to_lead()


async def transfer_manually(cluster, client, leader, stopping):
    with pytest.raises(DeadlineExceeded, match="is stopping"):
        await client.transfer_leader(1, stopping.name)


async def stop(cluster, client, leader, stopping):
    leader.up.node.stop()


async def move_replica(cluster, client, leader, stopping):
    request_voters(cluster, 1, [*cluster.followers, *outsiders(cluster, 1)])


async def outvote(cluster, client, leader, stopping):
    hosted = SimpleNamespace(group=leader.up.group, check=SimpleNamespace(is_outvoted=True, outvoted={leader.name}))
    await Repairer(leader.config.check, None, leader.process.clock, None).hand_over(hosted)


async def transfer_before_the_notice_arrives(cluster, client, leader, stopping):
    leader.process.happen("transfer", lambda: leader.up.group.transfer(stopping.id))


async def crash(cluster, client, leader, stopping):
    (other,) = (host for host in cluster.followers if host is not stopping)
    other.up.group.replica.may_lead = False
    leader.kill()


HAND_OVER = (drain, fill_disk, stop, move_replica, outvote)
OTHERS = (balance, prefer, slow_down, transfer_manually, transfer_before_the_notice_arrives, crash)


@pytest.mark.deep
@pytest.mark.parametrize("cause", [*HAND_OVER, *OTHERS])
def test_a_stopping_node_receives_no_leadership(cause):
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster)
        leader = cluster.must_lead
        stopping, other = sorted(cluster.followers, key=lambda host: host.id)  # A tie goes to the lowest ID.
        await begin_slow_stop(cluster, stopping)
        before = elections(stopping)
        end = cluster.now + WATCHED_S

        await cause(cluster, client, leader, stopping)
        await cluster.sleep(end - cluster.now)
        assert elections(stopping) == before
        if cause in HAND_OVER:
            assert cluster.leader is other

        # An attempt that the node ignores would still pause writes.
        was_asked = any(g.replica.ignored["take-over by one that may not lead"] for g in cluster.groups(1))
        assert was_asked == (cause is transfer_before_the_notice_arrives)

    run(scenario, size=4 if cause is move_replica else 3, zones=3 * (cause is prefer), placement=Placement(replicas=3))


@pytest.mark.deep
@pytest.mark.parametrize("is_drained", [False, True])
def test_a_stopping_leader_hands_all_shards_to_the_next_usable_zone_concurrently(is_drained):
    async def scenario(cluster: Cluster) -> None:
        client = await sharded(cluster)
        first = cluster.must_lead
        third, second = sorted(cluster.followers, key=lambda host: host.id, reverse=is_drained)
        await client.prefer_leaders([first.config.zone, second.config.zone])
        for key in "bcdef":
            await client.split(key)
        if is_drained:
            await client.drain_node(second.name)
        await cluster.sleep(1.0)

        began = cluster.now
        await first.stop()
        assert cluster.now - began < 1.0
        await cluster.sleep(0.2)
        assert {cluster.leader_of(shard) for shard in cluster.group_numbers[1:]} == {third if is_drained else second}

    run(scenario, zones=3, distance=Distance(0.12))


@pytest.mark.deep
def test_nodes_that_all_stop_do_not_wait_for_a_successor():
    async def scenario(cluster: Cluster) -> None:
        await sharded(cluster, "bc")
        began = cluster.now
        await asyncio.gather(*(host.stop() for host in cluster.nodes))
        assert cluster.now - began < 0.5

    run(scenario)
