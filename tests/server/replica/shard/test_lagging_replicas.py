"""A replica that has every entry in its log, but needs a long time to apply them."""

import asyncio

import pytest

from ostraka.errors import OstrakaError
from ostraka_server.base.config import Store
from ostraka_server.replica.shard.status import why_not_ready
from tests.simulation.stack.simulator.cluster import run

pytestmark = pytest.mark.simulation

STORE = Store(flush_interval_ms=100, unflushed_entries_max=10)


async def leave_behind(cluster, node):
    """Make the node apply about ten entries per second, and give it 200 of them. Return a client."""
    client = cluster.client()
    node.disk.slowness["store"] = 2000.0
    for number in range(200):
        await client.put("k", str(number))
    await cluster.sleep(1.0)
    assert node.up.group.replica.decided_through - node.up.group.machine.applied_slot > 100
    return client


@pytest.mark.scaled
@pytest.mark.parametrize("which", [0, 1])
@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_the_current_replica_replaces_a_failed_leader(which, fault):
    async def scenario(cluster):
        leader, lagging, current = cluster.must_lead, cluster.followers[which], cluster.followers[1 - which]
        client = await leave_behind(cluster, lagging)
        began = cluster.now
        (leader.kill if fault == "kill" else leader.process.pause)()

        await cluster.until(lambda: current.up.group.replica.serving, 1.6)
        await client.put("k", "after")
        assert cluster.now - began < (0.5 if fault == "kill" else 3.0)

    run(scenario, store=STORE)


@pytest.mark.deep
def test_a_lagging_replica_leads_if_no_other_can():
    async def scenario(cluster):
        lagging, current = cluster.followers
        await leave_behind(cluster, lagging)
        current.up.group.replica.may_lead = False
        cluster.must_lead.kill()
        await cluster.until(lambda: lagging.up.group.leads, 3.0)

    run(scenario, store=STORE)


@pytest.mark.deep
def test_a_lagging_replica_gets_no_leadership_and_no_reads_and_is_not_ready():
    async def scenario(cluster):
        leader, lagging = cluster.must_lead, cluster.followers[0]
        client = await leave_behind(cluster, lagging)

        began = cluster.now
        assert (await cluster.client_through(lagging).get("k")).value == b"199"
        assert cluster.now - began < 0.1

        with pytest.raises(OstrakaError, match="still catching up"):
            await client.transfer_leader(1, lagging.config.node)
        assert cluster.leader is leader
        await cluster.sleep(5.0)
        assert "not applied yet" in why_not_ready(lagging.up.group)

        lagging.disk.slowness.clear()
        await cluster.until(lambda: why_not_ready(lagging.up.group) is None, 5.0)
        await client.transfer_leader(1, lagging.config.node)

    run(scenario, store=STORE)


@pytest.mark.scaled
@pytest.mark.parametrize("which", [0, 1])
def test_a_stopping_leader_hands_over_to_the_current_replica(which):
    async def scenario(cluster):
        lagging, current = cluster.followers[which], cluster.followers[1 - which]
        await leave_behind(cluster, lagging)
        stopping = asyncio.create_task(cluster.must_lead.stop())
        await cluster.until(lambda: cluster.leader is current, 0.3)
        await stopping

    run(scenario, store=STORE)
